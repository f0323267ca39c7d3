//! The worker's side of `data save` and `data load`: finds the directory and its user, and runs the tar process.

use super::{Message, Supervisor, janitor};
use crate::download::run_blocking;
use crate::tasks::data::staging::Staging;
use crate::tasks::data::transfer_failure;
use crate::tasks::guard::TarJob;
use crate::tasks::runtimes::compose::DataRecord;
use crate::tasks::setup::Context;
use crate::users::{ActiveRequestGuard, AppUser, UnixIdentity};
use longshore_wire::data_transfer::{DataLoad, DataSave, Export, Loaded, PackedTar, SaveMode};
use longshore_wire::{Code, Failure, RequestId};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a pause may take to begin. Signals need a moment, a busy engine or a Troy flow's pipelines need seconds.
const FIRST_PAUSE_DELAY: Duration = Duration::from_millis(250);
const LAST_PAUSE_DELAY: Duration = Duration::from_secs(16);

impl Supervisor {
    /// Packs a data directory into the existing file `tar`.
    ///
    /// # Errors
    /// [`Code::NotFound`] if there is no such data; [`Code::NoSpace`] if the tar does not fit; [`Code::Conflict`]
    /// if it would not be of one moment, or not whole, and the request does not accept that.
    pub(crate) async fn save_data(&self, request: DataSave, id: RequestId, tar: PathBuf) -> Result<Export, Failure> {
        let supervisor = self.clone();
        let DataSave { mode, must_be_whole, .. } = request;
        let instance = request.filter.instance.clone();
        let (entry, was_in_use, job, process, lineage) = self
            .with_context(move |context| {
                let entry = context.data.find_to_save(&request.filter)?;
                check_whole(must_be_whole, &DataRecord::find(&entry.path()).unwrap_or_default().omitted)?;
                let in_use = context.data.may_change(&entry);
                let app_user = context.users.find(&entry.app).map_err(transfer_failure)?;
                // A user that this worker does not allow has not written the files.
                let run_as = request.user.filter(|name| context.allowed_users.contains(name));
                let keep_owners = context.runtimes.allows_compose()
                    && (request.keep_owners || DataRecord::find(&entry.path()).is_some());
                let user = identity(app_user, run_as.as_deref())?;
                let job = TarJob { dir: entry.path(), tar, user, keep_owners };
                let process = AppProcess::track(&supervisor, &entry.app);
                let lineage = entry.read_record().map_err(transfer_failure)?.lineage;
                Ok((entry, in_use, job, process, lineage))
            })
            .await?;
        // Even without a lineage, the comment tells an empty directory from a failed backup.
        let comment = serde_json::to_string(&lineage).ok();
        let tar = match entry.key() {
            Some(data) if mode == SaveMode::Pause => self.while_paused(data, pack_once_still(&job, comment)).await?,
            _ => job.pack(comment, mode).await?,
        };
        check_whole(must_be_whole, &tar.linked_data)?;
        if mode != SaveMode::Live && !tar.is_verified {
            return Err(changed_failure(&instance, mode));
        }
        self.with_context(move |context| {
            drop(process);
            if !entry.path().exists() {
                return Err(Failure::new(Code::Conflict, "the data was moved or deleted while it was being saved"));
            }
            let mut omitted = DataRecord::find(&entry.path()).unwrap_or_default().omitted;
            omitted.extend_from_slice(&tar.linked_data);
            Ok(Export { id, in_use: was_in_use || context.data.may_change(&entry), app: entry.app, tar, omitted })
        })
        .await
    }

    /// Checks that a load can succeed if it writes `needed_bytes`. Returns its result if it has already been done.
    ///
    /// # Errors
    /// [`Code::Conflict`] if the data is in use, or the flow's user is not allowed; [`Code::NoSpace`].
    pub(crate) async fn check_load(&self, request: DataLoad, needed_bytes: u64) -> Result<Option<Loaded>, Failure> {
        self.with_context(move |context| {
            if let Some(name) = &request.user
                && !context.allowed_users.contains(name)
            {
                let message = format!("the flow runs as user '{name}'; list that user in this worker's worker.users");
                return Err(Failure::new(Code::Conflict, message));
            }
            if request.keep_owners && !context.runtimes.allows_compose() {
                let message = "the flow is a Compose project; list `compose` in this worker's worker.runtimes";
                return Err(Failure::new(Code::Conflict, message));
            }
            context.data.check_load(&request, needed_bytes)
        })
        .await
    }

    /// Unpacks `tar`, and only then replaces the instance's data. The request must have passed [`Self::check_load`].
    pub(crate) async fn load_data(&self, request: DataLoad, tar: PathBuf) -> Result<Loaded, Failure> {
        let result = self.unpack_and_install(request, tar).await;
        if result.is_err() {
            // Frees the space of the staged files now. If this fails, the janitor tries again and logs it.
            let _ = self.with_context(|context| Ok(janitor::empty_trash(&context.data_dir))).await;
        }
        result
    }

    async fn unpack_and_install(&self, request: DataLoad, tar: PathBuf) -> Result<Loaded, Failure> {
        let supervisor = self.clone();
        let DataLoad { app, user: run_as, keep_owners, .. } = request.clone();
        let (mut staging, job, process) = self
            .with_context(move |context| {
                let staging = Staging::create(&context.data, &app, run_as.as_deref()).map_err(transfer_failure)?;
                let job =
                    TarJob { dir: staging.path(), tar, user: identity(staging.user, run_as.as_deref())?, keep_owners };
                Ok((staging, job, AppProcess::track(&supervisor, &app)))
            })
            .await?;
        // Other tools write comments too.
        staging.lineage = job.unpack().await?.and_then(|comment| serde_json::from_str(&comment).ok());
        self.with_context(move |context| {
            drop(process);
            context.data.install(&staging, &request)
        })
        .await
    }

    /// Runs `work` on a blocking thread.
    async fn with_context<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Context) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let context = Arc::clone(&self.context);
        run_blocking(move || work(&context)).await
    }
}

/// Packs the data of a task that is being paused. A pause is not acknowledged, so the verification has to show it.
async fn pack_once_still(job: &TarJob, comment: Option<String>) -> Result<PackedTar, Failure> {
    let mut delay = FIRST_PAUSE_DELAY;
    loop {
        tokio::time::sleep(delay).await;
        let tar = job.pack(comment.clone(), SaveMode::Pause).await?;
        if tar.is_verified || delay >= LAST_PAUSE_DELAY {
            return Ok(tar);
        }
        delay *= 4;
    }
}

fn changed_failure(instance: &str, mode: SaveMode) -> Failure {
    let advice = match mode {
        SaveMode::Pause => "a pause has not ended the writes, so stop the instance first",
        _ => "pass --pause to hold the running task still for the copy",
    };
    let message = format!(
        "the files of '{instance}' changed while they were read, so nothing was saved; {advice}, or pass --live to accept a copy that may be inconsistent"
    );
    Failure::new(Code::Conflict, message)
}

fn check_whole(must_be_whole: bool, omitted: &[String]) -> Result<(), Failure> {
    if !must_be_whole || omitted.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the copy would omit what the task writes elsewhere: {}; back that up in another way, and pass --force",
        omitted.join(", ")
    );
    Err(Failure::new(Code::Conflict, message))
}

/// Counts the tar process as a request process of its app. Otherwise the end of the app's last task would kill it.
struct AppProcess {
    guard: Option<ActiveRequestGuard>,
    app: String,
    actor: mpsc::Sender<Message>,
}

impl AppProcess {
    fn track(supervisor: &Supervisor, app: &str) -> Self {
        let guard = Some(supervisor.context.users.track_request(app));
        Self { guard, app: app.to_owned(), actor: supervisor.sender.clone() }
    }
}

impl Drop for AppProcess {
    fn drop(&mut self) {
        self.guard = None;
        // A task that has ended in the meantime may have left processes behind.
        let _ = self.actor.try_send(Message::KillLeftovers { app: std::mem::take(&mut self.app) });
    }
}

/// Returns the identity that the app's tasks have, or `None` if that is the worker's. Blocks.
fn identity(app_user: Option<AppUser>, run_as: Option<&str>) -> Result<Option<UnixIdentity>, Failure> {
    let Some(app_user) = app_user else { return Ok(None) };
    match run_as {
        Some(name) => UnixIdentity::for_named_user(name, app_user).map(Some).map_err(transfer_failure),
        None => Ok(Some(UnixIdentity::for_app(app_user))),
    }
}
