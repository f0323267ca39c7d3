//! Handlers for the requests that control nodes and clients send to this worker.
//!
//! ```text
//! ask, more, stop ─▶ jobs ─▶ echo · node · app · exec · file · upgrade   a cancellable response, sent in parts
//! streams ─────────────────▶ forward · files · exports · shell · app     a TCP connection, a file, a terminal or jobs
//! configure, reboot ───────▶ the node's process · reboot                 repeated across the restart
//! echo ────────────────────▶ the same bytes                              for clients, and as a liveness probe
//! ```
//!
//! A handler is an `async` function that writes its response to a [`JobOutput`]. Dropping its future cancels
//! everything that it has started. A handler never runs twice for one request, and blocks neither the session nor other
//! handlers. Only `exec` commands outlive the worker process, because each has a guard process.

mod advice;
mod allowed_dirs;
mod app;
mod data_transfer;
mod exec;
mod exports;
mod files;
mod forward;
mod info;
mod jobs;
mod progress;
mod reboot;
mod shell;
mod upgrade;

use crate::background::Background;
use crate::data_dir::DataDir;
use crate::download::Downloader;
use crate::fence::WorkerName;
use crate::options::{Options, SettingsRequest};
use crate::socket::{CurrentSession, Outbox, Sockets};
use crate::tasks::Supervisor;
use crate::tasks::archives::Archives;
use allowed_dirs::AllowedDirs;
use app::AppHandler;
use bytes::Bytes;
use data_transfer::DataTransferHandler;
use exec::ExecHandler;
use exports::Exports;
use files::FileHandler;
use forward::PortForwarder;
use info::MachineMonitor;
use jobs::outcomes::Outcomes;
use jobs::{Job, JobOutput, Jobs};
use longshore_transport::{Request, Session, Stream};
use longshore_wire::data::{DataCopy, DataRequest};
use longshore_wire::job::{JobRequest, PartRequest, handler};
use longshore_wire::maintenance::{Progress, WorkerSettings};
use longshore_wire::outbox::parse_data_name;
use longshore_wire::{Code, DecodeError, Failure, RequestId, StatusMessage, class, decode, encode};
use reboot::RebootHandler;
use shell::ShellHandler;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use upgrade::UpgradeHandler;

/// The dependencies of the handlers.
pub(crate) struct HandlerOptions<'a> {
    pub(crate) options: &'a Options,
    pub(crate) data_dir: &'a DataDir,
    /// Identifies this worker process; changes on every restart.
    pub(crate) boot_id: RequestId,
    pub(crate) name: WorkerName,
    pub(crate) tasks: Supervisor,
    pub(crate) archives: Arc<Archives>,
    pub(crate) downloader: Downloader,
    pub(crate) sockets: &'a Sockets,
    pub(crate) session: watch::Receiver<CurrentSession>,
    /// Why the worker would reject a control node's certificate.
    pub(crate) certificate_error: watch::Receiver<Option<StatusMessage>>,
    pub(crate) background: Background,
}

/// All request handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Handlers(Arc<Inner>);

/// The state that all clones of `Handlers` share.
struct Inner {
    /// The jobs of this worker: requests in progress whose response the caller polls for.
    jobs: Arc<Jobs>,
    /// The results of recent requests, for retries and `longshore outcome`.
    outcomes: Outcomes,
    exec: ExecHandler,
    apps: AppHandler,
    outbox: Arc<Outbox>,
    files: FileHandler,
    data_transfer: DataTransferHandler,
    upgrade: UpgradeHandler,
    /// Handles the streams of `longshore forward`.
    ports: PortForwarder,
    shells: ShellHandler,
    machine: Arc<MachineMonitor>,
    reboots: RebootHandler,
    settings: WorkerSettings,
    settings_changes: Option<mpsc::Sender<SettingsRequest>>,
    background: Background,
}

impl Handlers {
    /// Creates the handlers, and spawns the loop that reports machine information to the control node that manages this
    /// worker.
    pub(crate) fn new(handler_options: HandlerOptions<'_>) -> Self {
        let HandlerOptions {
            options,
            name,
            data_dir,
            boot_id,
            tasks,
            archives,
            downloader,
            sockets,
            session,
            certificate_error,
            background,
        } = handler_options;
        let machine = Arc::new(MachineMonitor::new(
            data_dir.root().to_owned(),
            options.release.clone(),
            options.settings.error.clone(),
            certificate_error,
        ));
        let report_interval = if options.metered { info::METERED_REPORT_INTERVAL } else { info::REPORT_INTERVAL };
        background.spawn("machine report", Arc::clone(&machine).report_loop(session, report_interval));
        let is_configurable = options.settings.changes.is_some();
        let allowed_dirs = AllowedDirs { worker_name: name.clone(), is_configurable, allowed: options.files.clone() };
        let exports = Exports::new(data_dir.exports_dir(), data_dir.budget());
        background.spawn("export cleanup", Arc::clone(&exports).sweep_loop());
        Self(Arc::new(Inner {
            data_transfer: DataTransferHandler { tasks: tasks.clone(), downloader: downloader.clone(), exports },
            jobs: Arc::new(Jobs::new(boot_id, background.clone())),
            outcomes: Outcomes::new(boot_id),
            reboots: RebootHandler {
                tasks: tasks.clone(),
                upgrades: options.upgrades.clone(),
                check_restart: options.settings.check_restart.clone(),
                started_at: tokio::time::Instant::now(),
                state: Default::default(),
            },
            settings: options.settings.shown.clone(),
            settings_changes: options.settings.changes.clone(),
            files: FileHandler::new(allowed_dirs, data_dir.incoming_dir(), downloader.clone()),
            upgrade: UpgradeHandler { upgrades: options.upgrades.clone(), downloader: downloader.clone() },
            ports: PortForwarder::new(name.clone(), options),
            shells: ShellHandler::new(name.clone(), options, tasks.clone()),
            exec: ExecHandler {
                worker_name: name,
                allowed: options.exec.clone(),
                data_dir: data_dir.root().to_owned(),
                downloader,
                worker_stop: background.stop.clone(),
            },
            apps: AppHandler::new(tasks, archives, sockets.mailbox()),
            outbox: sockets.outbox(),
            machine,
            background,
        }))
    }

    /// Handles a request that is addressed to this worker by id.
    pub(crate) fn handle_request(&self, mut request: Request) {
        let job_lookup = match request.class.as_str() {
            class::ASK => {
                decode(&request.body).map_err(decode_failure).and_then(|job| self.start_job(request.id, job)).map(Ok)
            }
            class::MORE => decode(&request.body).map_err(decode_failure).map(
                |PartRequest { job, number, max_part_bytes: part, boot: boot_id }| {
                    self.0.jobs.find(job, boot_id).map(|job| (job, number, part))
                },
            ),
            class::STOP => {
                let result = decode(&request.body).map_err(decode_failure).map(|job| self.0.jobs.stop(job));
                return request.reply(result.map(|()| Bytes::new()));
            }
            class::SETTINGS => return request.reply(Ok(encode(&self.0.settings).into())),
            class::ECHO => {
                let body = std::mem::take(&mut request.body);
                return request.reply(Ok(body));
            }
            other => {
                let message = format!("this worker does not support the request class '{other}'");
                return request.reply(Err(Failure::new(Code::NotFound, message)));
            }
        };
        match job_lookup {
            Ok(Ok((job, number, part))) => {
                request.spawn(async move { Ok(encode(&job.part(number, part).await).into()) });
            }
            Ok(Err(part)) => request.reply(Ok(encode(&part).into())),
            Err(failure) => request.reply(Err(failure)),
        }
    }

    /// Handles the owner's request to change the settings or to reboot.
    pub(crate) fn handle_maintenance(&self, session: &Session, request: Request) {
        let (inner, class, body) = (Arc::clone(&self.0), request.class.clone(), request.body.clone());
        let key = session.peer().key.clone();
        request.spawn(async move {
            let reply = match class.as_str() {
                class::REBOOT_CHECK => encode(&inner.reboots.check(&decode(&body).map_err(decode_failure)?).await),
                class::REBOOT => encode(&inner.reboots.reboot(&decode(&body).map_err(decode_failure)?).await),
                _ => encode(&inner.configure(key.open(&body).as_deref().map(Vec::as_slice)).await?),
            };
            Ok(reply.into())
        });
    }

    /// Handles an incoming stream: a port forward, a shell, a lane of jobs or a file read.
    pub(crate) fn handle_stream(&self, session: &Session, class: &str, body: &[u8], stream: Stream) {
        match class {
            class::FORWARD => match decode(body) {
                Ok(request) => {
                    self.spawn_stream(session, |handlers| async move { handlers.0.ports.serve(request, stream).await })
                }
                Err(error) => stream.reset(decode_failure(error)),
            },
            class::SHELL => match decode(body) {
                Ok(request) => {
                    let inner = Arc::clone(&self.0);
                    let session = session.clone();
                    // Unlike other streams it is not cancelled when the worker stops, because it must hang up first.
                    self.0.background.tracker.spawn(async move {
                        inner.shells.serve(request, stream, &inner.background.stop).await;
                        drop(session);
                    });
                }
                Err(error) => stream.reset(decode_failure(error)),
            },
            class::LANE => match decode(body) {
                Ok(open) => {
                    self.spawn_stream(session, |handlers| async move { handlers.0.apps.serve_lane(open, stream).await })
                }
                Err(error) => stream.reset(decode_failure(error)),
            },
            class::DATA_READ => match decode(body) {
                Ok(request) => self.spawn_stream(session, |handlers| async move {
                    handlers.0.data_transfer.exports.read(request, stream).await
                }),
                Err(error) => stream.reset(decode_failure(error)),
            },
            _ => match decode(body) {
                Ok(request) => {
                    self.spawn_stream(session, |handlers| async move { handlers.0.files.read(request, stream).await })
                }
                Err(error) => stream.reset(decode_failure(error)),
            },
        }
    }

    /// Spawns a stream handler, and keeps the session open until it finishes, even if the worker's owner changes.
    fn spawn_stream<F: Future<Output = ()> + Send + 'static>(&self, session: &Session, serve: impl FnOnce(Self) -> F) {
        let session = session.clone();
        let handler = serve(self.clone());
        let serving = async move {
            handler.await;
            drop(session);
        };
        self.0.background.spawn_task(serving);
    }

    /// Starts a job. Returns the job, the number of the first response part, and that part's maximum size in bytes.
    fn start_job(&self, id: RequestId, request: JobRequest) -> Result<(Arc<Job>, u32, u32), Failure> {
        let handlers = self.clone();
        let max_part_bytes = request.max_part_bytes;
        let timeout = Duration::from_millis(request.timeout_ms);
        let reconnect_timeout = Duration::from_millis(request.disconnect_grace_ms);
        let work = move |output| async move {
            handlers.0.outcomes.run_once(request.id, output, |output| handlers.run_handler(request, output)).await
        };
        let job = self.0.jobs.start(id, timeout, work)?;
        job.set_reconnect_timeout(reconnect_timeout);
        Ok((job, 0, max_part_bytes))
    }

    /// Serves `longshore data`, which covers both data directories and outboxes.
    async fn handle_data_request(&self, request: DataRequest) -> Result<Vec<DataCopy>, Failure> {
        let Inner { apps, outbox, .. } = &*self.0;
        match request {
            DataRequest::Remove(filter) if parse_data_name(&filter.instance).is_some() => outbox.remove(&filter).await,
            DataRequest::List => Ok([apps.tasks.handle_data_request(request).await?, outbox.list().await?].concat()),
            _ => apps.tasks.handle_data_request(request).await,
        }
    }

    /// Dispatches a job's request to the handler that it names.
    async fn run_handler(&self, request: JobRequest, output: JobOutput) -> Result<(), Failure> {
        match request.service.as_str() {
            handler::ECHO => {
                output.write(&request.body).await;
                Ok(())
            }
            handler::NODE => {
                let info = serde_json::to_vec(&self.0.machine.info().await?);
                output.write(&info.expect("node info always serializes to JSON")).await;
                Ok(())
            }
            handler::DATA => {
                let copies = self.handle_data_request(decode(&request.body).map_err(decode_failure)?).await?;
                output.write(&encode(&copies)).await;
                Ok(())
            }
            handler::DATA_TRANSFER => {
                let transfer = decode(&request.body).map_err(decode_failure)?;
                self.0.data_transfer.run(transfer, &request.caller, &output).await
            }
            handler::OUTCOME => {
                output.write(&encode(&self.0.outcomes.find(decode(&request.body).map_err(decode_failure)?))).await;
                Ok(())
            }
            handler::APP => self.0.apps.run(&request, &output).await,
            handler::EXEC | handler::EXEC_WITH_INPUT => self.0.exec.run(&request, &output).await,
            handler::FILE | handler::FILE_AS | handler::FILE_HELD => self.0.files.write(&request, &output).await,
            handler::UPGRADE => self.0.upgrade.run(&request, &output).await,
            other => Err(Failure::new(
                Code::Unsupported,
                format!("this worker has no service '{other}'; it may run an older release"),
            )),
        }
    }
}

impl Inner {
    /// Passes a change of settings to the code that has started the worker. It restarts the process, or replies.
    async fn configure(&self, plaintext: Option<&[u8]>) -> Result<Progress, Failure> {
        let Some(changes) = &self.settings_changes else {
            return Ok(Progress::Failed(Failure::new(Code::Forbidden, advice::NOT_CONFIGURABLE)));
        };
        // Discard the decode error, because it might quote a password.
        let change = plaintext.and_then(|plaintext| decode(plaintext).ok());
        let change = change.ok_or_else(|| Failure::new(Code::Invalid, "cannot decrypt the settings"))?;
        let (reply, progress) = oneshot::channel();
        let _ = changes.send((change, reply)).await;
        progress.await.map_err(|_| Failure::unknown(Code::Unavailable, "this worker is restarting"))
    }
}

/// Converts the error from decoding a request body into a failure for the caller.
fn decode_failure(error: DecodeError) -> Failure {
    Failure::new(Code::Unsupported, error.to_string())
}
