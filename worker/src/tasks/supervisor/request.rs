//! Starts the launchers of an app's request processes, each of which responds to one request.
//!
//! They run as the app's Unix user with the same base environment as its tasks, but have no app socket. All requests of
//! an app share one data directory.

use super::{Message, Supervisor};
use crate::tasks::data::workload::Workload;
use crate::tasks::guard::RequestLauncher;
use crate::tasks::setup::spawn::request_launch_spec;
use crate::users::ActiveRequestGuard;
use longshore_wire::app::check_name;
use longshore_wire::job::AppRequest;
use longshore_wire::{Code, Failure};
use std::fs::File;
use std::time::SystemTime;
use tokio::sync::mpsc;

pub(crate) struct ActiveLauncher {
    pub(crate) launcher: RequestLauncher,
    _running: RunningHandler,
}

/// Marks a request handler as running, which protects the processes of the app's user. When it is dropped, the
/// supervisor kills any leftover processes.
struct RunningHandler {
    app: String,
    /// Counts the handler as an active request of its app until it is dropped.
    active_request: Option<ActiveRequestGuard>,
    /// The channel to the supervisor's event loop, which kills the leftover processes.
    sender: mpsc::Sender<Message>,
}

impl Drop for RunningHandler {
    fn drop(&mut self) {
        self.active_request = None;
        // If the mailbox is full, a later request or task exit triggers the same cleanup.
        let _ = self.sender.try_send(Message::KillLeftovers { app: std::mem::take(&mut self.app) });
    }
}

impl Supervisor {
    /// Starts a launcher for a request's processes. The app's archive must already be cached.
    ///
    /// # Errors
    /// Fails if the app name is invalid, or the data directory or the process cannot be created.
    pub(crate) async fn start_launcher(&self, request: &AppRequest) -> Result<ActiveLauncher, Failure> {
        check_name("app", &request.app).map_err(|reason| Failure::new(Code::Invalid, reason))?;
        let workload = Workload::from(request);
        let name = request.name.clone();
        let entry = request.entry.clone();
        let context = self.context.clone();
        let sender = self.sender.clone();
        let start = longshore_spawn::spawn_blocking(move || {
            let answering = Some(context.users.track_request(&workload.app));
            let running = RunningHandler { app: workload.app.clone(), active_request: answering, sender };
            let prepared = context.data.prepare(&workload).and_then(|user| {
                // Release 0.1.0 deletes the directory based on its modification time.
                File::open(context.data_dir.task_data_dir(&workload.task, &workload.app))?
                    .set_modified(SystemTime::now())?;
                Ok(user)
            });
            let user =
                prepared.map_err(|error| start_failure(&format!("cannot create the app's data directory: {error}")))?;
            let launch = request_launch_spec(&workload, &name, &entry, &context, user)
                .map_err(|error| start_failure(&error.to_string()))?;
            let launcher = RequestLauncher::spawn(&launch).map_err(|error| start_failure(&error.to_string()))?;
            Ok(ActiveLauncher { launcher, _running: running })
        });
        start.await.map_err(|error| start_failure(&error.to_string()))?
    }
}

fn start_failure(reason: &str) -> Failure {
    Failure::new(Code::Internal, format!("cannot start the request handler: {reason}"))
}
