//! Keeps the records of a task's images in step with its versions, on this worker and in the cluster.

use crate::tasks::machine::TaskMachine;
use crate::tasks::process::blocking;
use crate::tasks::runtimes::engine::{recorded_claims, share_images};
use crate::tasks::setup::Context;
use longshore_spawn::JoinSet;
use longshore_transport::Backoff;
use longshore_wire::Runtime;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Digest, TaskId};
use std::sync::Arc;
use std::time::Duration;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

pub(super) struct TaskImages {
    /// The active specification at the last update.
    previous: TaskSpec,
    /// Tells the cluster of the images. It is aborted on drop.
    announcement: Option<JoinSet<()>>,
}

impl TaskImages {
    pub(super) fn new(machine: &TaskMachine) -> Self {
        Self { previous: machine.spec().clone(), announcement: None }
    }

    /// Passes the images on to a version that has become active without a restart, and announces them.
    pub(super) async fn update(&mut self, machine: &TaskMachine, context: &Arc<Context>) {
        let spec = machine.spec();
        if self.previous != *spec {
            let previous = std::mem::replace(&mut self.previous, spec.clone());
            let (archives, from, to) = (context.data_dir.archives_dir(), previous.digest, spec.digest);
            if from != to
                && previous.is_same_workload(spec)
                && let Err(error) = blocking(move || share_images(&archives, from, to)).await
            {
                tracing::warn!(task = %spec.task, %error, "cannot record the images of the task's new version");
            }
            // A restored cluster also sends a new revision.
            if from != to || previous.revision != spec.revision {
                self.announcement = None;
            }
        }
        if self.announcement.is_none() && (spec.runtime == Runtime::Compose || spec.settings.image.is_some()) {
            let mut archives = Vec::from_iter(machine.specs.startable().map(|spec| spec.digest));
            archives.dedup();
            self.announcement.insert(JoinSet::new()).spawn(announce(spec.task.clone(), archives, Arc::clone(context)));
        }
    }
}

async fn announce(task: TaskId, archives: Vec<Digest>, context: Arc<Context>) {
    let dir = context.data_dir.archives_dir();
    let read = move || Ok(Vec::from_iter(archives.iter().flat_map(|archive| recorded_claims(&dir, &task, *archive))));
    let mut backoff = RETRY_BACKOFF;
    for claim in blocking(read).await.unwrap_or_default() {
        // A conflict is about a version that the task is no longer to run.
        while context.sockets.uplink().claim_image(&claim).await.is_err_and(|failure| failure.code != Code::Conflict) {
            tokio::time::sleep(backoff.next()).await;
        }
    }
}
