//! Starts the programs of apps that answer one request each.
//!
//! They run as the app's user and find the same as its tasks, but no socket. All requests of an app share a data directory.

use super::spawn::spawn_request;
use super::workload::Workload;
use super::{Message, Supervisor};
use crate::users::Answering;
use longshore_wire::app::check_name;
use longshore_wire::ask::AppRequest;
use longshore_wire::{Code, Failure};
use std::fs::File;
use std::time::SystemTime;
use tokio::process::Child;
use tokio::sync::mpsc;

/// The directory of all requests beside those of the tasks. Every task has a number at the end of its name.
pub(super) const FOLDER: &str = "requests";

/// Keeps what the app's user runs, until this is dropped. Then the supervisor ends what is left.
pub(crate) struct Running {
    app: String,
    answering: Option<Answering>,
    sender: mpsc::Sender<Message>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.answering = None;
        // When the queue is full, a later request or task has the same done.
        let _ = self.sender.try_send(Message::Tidy { app: std::mem::take(&mut self.app) });
    }
}

impl Supervisor {
    /// Starts the program that answers a request. Its archive must be here.
    ///
    /// # Errors
    /// Why it cannot be started.
    pub(crate) async fn start_answer(&self, request: &AppRequest) -> Result<(Child, Running), Failure> {
        check_name("app", &request.app).map_err(|why| Failure::new(Code::Invalid, why))?;
        let workload = Workload::from(request);
        let name = request.name.clone();
        let entry = request.entry.clone();
        let (context, sender) = (self.context.clone(), self.sender.clone());
        let starting = tokio::task::spawn_blocking(move || {
            let answering = Some(context.users.begin_answer(&workload.app));
            let running = Running { app: workload.app.clone(), answering, sender };
            let made = context.data.prepare(&workload).and_then(|user| {
                // Release 0.1.0 deletes it by this time.
                File::open(context.folder.task_data(&workload.task, &workload.app))?.set_modified(SystemTime::now())?;
                Ok(user)
            });
            let user = made.map_err(|error| failed(&format!("its data directory cannot be made: {error}")))?;
            let child =
                spawn_request(&workload, &name, &entry, &context, user).map_err(|error| failed(&error.to_string()))?;
            Ok((child, running))
        });
        starting.await.map_err(|error| failed(&error.to_string()))?
    }
}

fn failed(why: &str) -> Failure {
    Failure::new(Code::Internal, format!("the program of this request cannot be started: {why}"))
}
