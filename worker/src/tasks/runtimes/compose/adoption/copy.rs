//! Copies a hand-run project's data with `cp -a`.

use crate::budget::disk_usage;
use crate::tasks::process::blocking;
use crate::tasks::runtimes::compose::error::ProjectError;
use crate::tasks::runtimes::compose::hand_run::Copies;
use crate::tasks::runtimes::compose::mounts::create_dirs;
use crate::tasks::runtimes::compose::seeds::Writer;
use longshore_archive::space::{Space, Usage};
use longshore_wire::deployment::PROGRESS_INTERVAL_MS;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// Checks that the copies fit into `data`, which need not exist yet. Returns their size in bytes.
pub(in crate::tasks::runtimes::compose) async fn check_room(copies: &Copies, data: &Path) -> Result<u64, ProjectError> {
    let (copies, data) = (copies.clone(), data.to_owned());
    let measure = move || {
        let disk = data.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or_default();
        let mut needed = Usage::ZERO;
        for source in copies.values() {
            let source = source.canonicalize()?;
            if disk.starts_with(&source) {
                return Err(io::Error::other(format!("{} contains the worker's own data", source.display())));
            }
            needed = needed.saturating_add(disk_usage(&source));
        }
        Space::of(&File::open(disk)?)?.check(needed).map(|()| needed.bytes)
    };
    blocking(measure).await.map_err(|error| ProjectError::io("copy the data", error))
}

/// Makes the copies durable. Reports the bytes so far, as the disk's free space shows them.
pub(in crate::tasks::runtimes::compose) async fn copy(
    copies: &Copies,
    data: &Path,
    report: &dyn Fn(u64),
) -> Result<(), ProjectError> {
    let failed = |error: io::Error| ProjectError::io(format!("write to {}", data.display()), error);
    // `syncfs` reports the write errors since this open.
    let disk = File::open(data).map_err(failed)?;
    let synced = disk.try_clone().map_err(failed)?;
    let copy_all = async {
        for (path, source) in copies {
            let parent = path.strip_prefix(data).ok().and_then(Path::parent).unwrap_or(Path::new(""));
            create_dirs(data, parent, &Writer::ROOT)?;
            copy_one(source, path)
                .await
                .map_err(|error| ProjectError::io(format!("copy {}", source.display()), error))?;
        }
        blocking(move || Ok(rustix::fs::syncfs(synced)?)).await.map_err(failed)
    };
    let free = || Space::of(&disk).map_or(0, |space| space.free.bytes);
    let (before, mut copy_all) = (free(), std::pin::pin!(copy_all));
    loop {
        report(before.saturating_sub(free()));
        if let Ok(result) = tokio::time::timeout(Duration::from_millis(PROGRESS_INTERVAL_MS), &mut copy_all).await {
            return result;
        }
    }
}

async fn copy_one(source: &Path, target: &Path) -> io::Result<()> {
    let mut command = Command::new("cp");
    command.args(["-aT", "--reflink=auto", "--"]).arg(source.canonicalize()?).arg(target);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The paths in the message are long, and its cause is at its end.
    let cause = stderr.lines().next().and_then(|line| line.rsplit(": ").next());
    Err(io::Error::other(cause.map_or_else(|| format!("`cp` has failed ({})", output.status), str::to_owned)))
}
