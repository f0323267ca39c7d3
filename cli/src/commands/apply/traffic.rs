//! Says how many bytes the new versions of an `apply` have cost on the lines.

use super::apps::Apps;
use crate::output::{self, format_count, format_size};
use longshore_api::{Client, instances};
use std::collections::BTreeMap;

/// `deployed` has the indexes of the archives that were uploaded, and `versions` the version of each archive.
pub(super) async fn print(client: &Client, apps: &Apps, deployed: &[usize], versions: &BTreeMap<usize, u32>) {
    if deployed.is_empty() {
        return;
    }
    let contents = || deployed.iter().map(|index| &apps.archives[*index].content);
    let size = contents().filter_map(|content| content.file.metadata().ok()).map(|file| file.len()).sum();
    let uploaded = contents().map(|content| content.uploaded_bytes).sum();
    let mut line = format!("uploaded {} for {} of archives", format_size(uploaded), format_size(size));
    // Instances of one app share its download.
    let mut downloads = BTreeMap::<String, BTreeMap<usize, u64>>::new();
    for (name, flow) in apps.resolved.iter().filter(|(_, flow)| deployed.contains(&flow.archive)) {
        let tasks = client.call(instances::SHOW, [name]).await.map(|instance| instance.tasks).unwrap_or_default();
        for task in tasks.into_iter().filter(|task| task.wanted_version == versions.get(&flow.archive).copied()) {
            if let Some(bytes) = task.downloaded_bytes {
                downloads.entry(task.node).or_default().insert(flow.archive, bytes);
            }
        }
    }
    let by_worker = Vec::from_iter(downloads.values().map(|archives| archives.values().sum::<u64>()));
    if let Some(most) = by_worker.iter().max() {
        line += &format!(
            "; {} downloaded {}",
            format_count(by_worker.len(), "worker"),
            format_size(by_worker.iter().sum())
        );
        if by_worker.len() > 1 {
            line += &format!(", at most {} each", format_size(*most));
        }
    }
    output::message(&line);
}
