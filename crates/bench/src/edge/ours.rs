//! Longshore as the scheduler under test, over WSS. The second worker is metered.

use super::net::{Net, SERVER};
use super::{Placement, Scheduler, TASKS, WORKERS};
use crate::args::Build;
use crate::cluster::{Cluster, Place};
use longshore_api::instances::{self, StartFlow};
use longshore_wire::Transport;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const METERED: &str = WORKERS[1];

pub(super) async fn start(build: &Build, net: &Net, marks: &Path) -> anyhow::Result<Cluster> {
    let at = |port| (Net::address(SERVER), port).into();
    let place =
        Place { namespace: Some(net.namespace(SERVER)), api: at(8138), sessions: vec![(Transport::Wss, at(8143))] };
    let mut cluster = Cluster::start_at(build, None, vec![place]).await?;
    for worker in WORKERS {
        let more = format!("[worker]\nruntimes = [\"exec\"]\nmetered = {}\n", worker == METERED);
        cluster.add_configured(worker, Transport::Wss, Some(&net.namespace(worker)), &more).await?;
    }
    let app = cluster.folder().join("idle");
    fs::create_dir(&app)?;
    fs::write(app.join("app.toml"), "name = \"idle\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n")?;
    let mark = format!("{}/$LONGSHORE_INSTANCE.$LONGSHORE_NODE.$$", marks.display());
    fs::write(app.join("run.sh"), format!("#!/bin/sh\n: > \"{mark}\"\nexec sleep 3600\n"))?;
    fs::set_permissions(app.join("run.sh"), Permissions::from_mode(0o755))?;
    cluster.run(&["app", "deploy", "idle"]).await?;
    Ok(cluster)
}

/// A job consists of instances named `JOB-NUMBER`, one for each task that it runs on a worker.
impl Scheduler for Cluster {
    async fn start(&mut self, job: &str, placement: Placement) -> anyhow::Result<()> {
        let (count, on, selector, lease_ms) = match placement {
            Placement::Everywhere => (1, "all", None, None),
            Placement::Crowd(worker) => (TASKS, if worker == METERED { "all" } else { "one" }, Some(worker), None),
            Placement::Exclusive(lease_ms) => (1, "one", None, lease_ms),
        };
        for number in 0..count {
            let flow = StartFlow {
                instance: Some(format!("{job}-{number}")),
                on: Some(instances::Placement::Text(on.to_owned())),
                selector: selector.map(str::to_owned),
                lease_ms,
                ..StartFlow::default()
            };
            self.api(0)?.call(instances::START, ["idle", "main"]).body(&flow).await?;
        }
        Ok(())
    }

    async fn stop(&mut self, job: &str) -> anyhow::Result<()> {
        for each in self.api(0)?.call(instances::LIST, []).await? {
            if each.instance.rsplit_once('-').is_some_and(|(name, _)| name == job) {
                self.run(&["flow", "stop", &each.instance, "--wait"]).await?;
            }
        }
        Ok(())
    }

    async fn wait_ready(&mut self) -> anyhow::Result<()> {
        Self::wait_ready(self, 2).await
    }
}
