//! Longshore as the scheduler under test, over WSS. The second worker is metered.

use super::net::{Net, SERVER};
use super::{Placement, Scheduler, TASKS_PER_WORKER, WORKERS};
use crate::args::Build;
use crate::cluster::{Cluster, ListenAddresses};
use longshore_api::instances::{self, StartFlow};
use longshore_wire::Transport;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The worker that runs with `worker.metered`, which reduces its idle traffic.
const METERED_WORKER: &str = WORKERS[1];

/// Starts a control node and two workers in the namespaces, and deploys an idle app.
pub(super) async fn start(build: &Build, net: &Net, marker_dir: &Path) -> anyhow::Result<Cluster> {
    let server_address = |port| (Net::address(SERVER), port).into();
    let addresses = ListenAddresses {
        namespace: Some(net.namespace(SERVER)),
        api: server_address(8138),
        sessions: vec![(Transport::Wss, server_address(8143))],
    };
    let mut cluster = Cluster::start_at(build, None, vec![addresses]).await?;
    for worker in WORKERS {
        let extra_config = format!("[worker]\nruntimes = [\"exec\"]\nmetered = {}\n", worker == METERED_WORKER);
        cluster.add_worker_with_config(worker, Transport::Wss, Some(&net.namespace(worker)), &extra_config).await?;
    }
    let app = cluster.dir().join("idle");
    fs::create_dir(&app)?;
    fs::write(app.join("app.toml"), "name = \"idle\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n")?;
    let marker = format!("{}/$LONGSHORE_INSTANCE.$LONGSHORE_NODE.$$", marker_dir.display());
    fs::write(app.join("run.sh"), format!("#!/bin/sh\n: > \"{marker}\"\nexec sleep 3600\n"))?;
    fs::set_permissions(app.join("run.sh"), Permissions::from_mode(0o755))?;
    cluster.run(&["app", "deploy", "idle"]).await?;
    Ok(cluster)
}

/// A job consists of instances named `JOB-NUMBER`, one for each task that it runs on a worker.
impl Scheduler for Cluster {
    async fn start(&mut self, job: &str, placement: Placement) -> anyhow::Result<()> {
        let (count, on, selector, lease_ms) = match placement {
            Placement::Everywhere => (1, "all", None, None),
            Placement::ManyOn(worker) => {
                (TASKS_PER_WORKER, if worker == METERED_WORKER { "all" } else { "one" }, Some(worker), None)
            }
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
        for listed in self.api(0)?.call(instances::LIST, []).await? {
            if listed.instance.rsplit_once('-').is_some_and(|(name, _)| name == job) {
                self.run(&["flow", "stop", &listed.instance, "--wait"]).await?;
            }
        }
        Ok(())
    }

    async fn wait_ready(&mut self) -> anyhow::Result<()> {
        Self::wait_ready(self, 2).await
    }
}
