//! `longshore node upgrade --queue`: queues each binary for the workers of its architecture.

use super::Target;
use super::binaries::Binary;
use crate::args::node::Upgrade;
use crate::common::fleet::abbreviate_names;
use crate::common::{Remote, queue};
use crate::error::CliError;
use crate::output;
use longshore_api::files::UploadedFile;
use longshore_api::queue::{self as api, NewQueueEntry};
use longshore_api::requests::Batch;

pub(super) async fn add(
    remote: &Remote,
    args: &Upgrade,
    binaries: Vec<Binary>,
    mut nodes: Vec<Target>,
) -> anyhow::Result<()> {
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let (controls, workers): (Vec<_>, Vec<_>) =
        nodes.into_iter().partition(|node| node.is_control || node.has_both_roles);
    if workers.is_empty() {
        let message = format!("control nodes are upgraded without --queue: {}", names(&controls));
        return Err(CliError::usage(message).into());
    }
    let has_binary = |node: &&Target| binaries.iter().any(|binary| binary.matches_arch(node.arch.as_deref()));
    let unmatched = Vec::from_iter(workers.iter().filter(|node| !has_binary(node)));
    if !unmatched.is_empty() {
        let message = format!(
            "no file is known to match the architecture of {}; queue their file alone, with their names",
            names(unmatched)
        );
        return Err(CliError::usage(message).into());
    }
    if !controls.is_empty() {
        output::message(&format!("left out, because control nodes are upgraded without --queue: {}", names(&controls)));
    }
    for binary in binaries {
        let matching = workers.iter().filter(|node| binary.matches_arch(node.arch.as_deref()));
        let nodes = Vec::from_iter(matching.map(|node| node.id.clone()));
        if nodes.is_empty() {
            continue;
        }
        let batch = Some(Batch::Text(args.batch.size_for(nodes.len()).to_string()));
        let UploadedFile { sha256, size, holder } = binary.upload(remote).await?;
        let entry = NewQueueEntry {
            upgrade: Some(api::Upgrade { selector: None, nodes, batch, sha256, size, holder: Some(holder) }),
            max_failures: Some(args.max_failures),
            expires: queue::format_expires(args.expires),
            ..NewQueueEntry::default()
        };
        queue::add(remote, &entry, size).await?;
    }
    Ok(())
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a Target>) -> String {
    let mut names = Vec::from_iter(nodes.into_iter().map(|node| node.name.clone()));
    names.dedup();
    abbreviate_names(&names)
}
