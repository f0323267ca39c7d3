//! Handlers for the requests that control nodes and clients send to this worker.
//!
//! ```text
//! ask, more, stop ─▶ jobs ─▶ echo · node · app · exec · file · upgrade   a cancellable response, sent in parts
//! streams ─────────────────▶ forward · files                             a TCP connection or a file
//! echo ────────────────────▶ the same bytes                              for clients, and as a liveness probe
//! ```
//!
//! A handler is an `async` function that writes its response to an [`Output`]. Dropping its future cancels everything
//! that it has started. A handler never runs twice for one request, and blocks neither the session nor other handlers.
//! Only `exec` commands outlive the worker process, because each has a guard process.

mod app;
mod exec;
mod files;
mod folders;
mod forward;
mod info;
mod jobs;
mod program;
mod progress;
mod upgrade;

use crate::background::Background;
use crate::data_folder::DataFolder;
use crate::download::Downloader;
use crate::options::Options;
use crate::socket::{CurrentSession, Mailbox};
use crate::tasks::Supervisor;
use crate::tasks::archives::Archives;
use app::Apps;
use bytes::Bytes;
use exec::Exec;
use files::Files;
use folders::Folders;
use forward::Ports;
use info::Machine;
use jobs::outcomes::Outcomes;
use jobs::{Job, Jobs, Output};
use longshore_transport::{Request, Session, Stream};
use longshore_wire::ask::{Ask, More, service};
use longshore_wire::{Code, DecodeError, Failure, RequestId, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use upgrade::Program;

/// The dependencies of the handlers.
pub(crate) struct ServiceOptions<'a> {
    pub(crate) options: &'a Options,
    pub(crate) folder: &'a DataFolder,
    /// Identifies this worker process; changes on every restart.
    pub(crate) boot: RequestId,
    pub(crate) tasks: Supervisor,
    pub(crate) archives: Arc<Archives>,
    pub(crate) downloader: Downloader,
    pub(crate) mailbox: Mailbox,
    pub(crate) session: watch::Receiver<CurrentSession>,
    pub(crate) background: Background,
}

/// All request handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Services(Arc<Inner>);

struct Inner {
    jobs: Arc<Jobs>,
    outcomes: Outcomes,
    exec: Exec,
    apps: Apps,
    files: Files,
    program: Program,
    ports: Ports,
    machine: Arc<Machine>,
    background: Background,
}

impl Services {
    /// Creates the handlers, and spawns the loop that reports machine information to the owner.
    pub(crate) fn new(parts: ServiceOptions<'_>) -> Self {
        let ServiceOptions { options, folder, boot, tasks, archives, downloader, mailbox, session, background } = parts;
        let name = options.name.clone();
        let machine = Arc::new(Machine::new(folder.root().to_owned(), options.release.clone()));
        let every = if options.metered { info::METERED_EVERY } else { info::EVERY };
        background.spawn("machine report", Arc::clone(&machine).report(session, every));
        let folders = Folders { worker: name.clone(), allowed: options.files.clone() };
        Self(Arc::new(Inner {
            jobs: Arc::new(Jobs::new(boot, background.clone())),
            outcomes: Outcomes::new(boot),
            files: Files::new(folders, folder.arriving(), downloader.clone()),
            program: Program { upgrades: options.upgrades.clone(), downloader: downloader.clone() },
            ports: Ports::new(name.clone(), options.forward.clone()),
            exec: Exec {
                name,
                allowed: options.exec.clone(),
                data_dir: folder.root().to_owned(),
                downloader,
                worker_stop: background.stop.clone(),
            },
            apps: Apps { tasks, archives, mailbox },
            machine,
            background,
        }))
    }

    /// Handles a request that is addressed to this worker by id.
    pub(crate) fn answer(&self, request: Request) {
        let found = match request.class.as_str() {
            class::ASK => decode(&request.body).map_err(unreadable).and_then(|job| self.begin(request.id, job)).map(Ok),
            class::MORE => decode(&request.body)
                .map_err(unreadable)
                .map(|More { job, number, part, boot }| self.0.jobs.find(job, boot).map(|job| (job, number, part))),
            class::STOP => {
                let stopped = decode(&request.body).map_err(unreadable).map(|job| self.0.jobs.stop(job));
                return request.reply(stopped.map(|()| Bytes::new()));
            }
            class::ECHO => {
                let body = request.body.clone();
                return request.reply(Ok(body));
            }
            other => {
                let message = format!("this worker does not support the request class '{other}'");
                return request.reply(Err(Failure::new(Code::NotFound, message)));
            }
        };
        match found {
            Ok(Ok((job, number, part))) => {
                request.spawn(async move { Ok(encode(&job.part(number, part).await).into()) });
            }
            Ok(Err(part)) => request.reply(Ok(encode(&part).into())),
            Err(failure) => request.reply(Err(failure)),
        }
    }

    /// Handles an incoming stream: a port forward or a file read.
    pub(crate) fn open(&self, session: &Session, class: &str, body: &[u8], stream: Stream) {
        match class {
            class::FORWARD => match decode(body) {
                Ok(wish) => self.stream(session, |services| async move { services.0.ports.serve(wish, stream).await }),
                Err(error) => stream.reset(unreadable(error)),
            },
            _ => match decode(body) {
                Ok(wish) => self.stream(session, |services| async move { services.0.files.read(wish, stream).await }),
                Err(error) => stream.reset(unreadable(error)),
            },
        }
    }

    /// Spawns a stream handler, and keeps the session open until it finishes, even if the worker's owner changes.
    fn stream<F: Future<Output = ()> + Send + 'static>(&self, session: &Session, serve: impl FnOnce(Self) -> F) {
        let session = session.clone();
        let handler = serve(self.clone());
        let serving = async move {
            handler.await;
            drop(session);
        };
        let Background { stop, tracker } = &self.0.background;
        tracker.spawn(stop.clone().run_until_cancelled_owned(serving));
    }

    /// Starts a job. Returns the job, and the number and maximum size of the part to respond with, which is the first.
    fn begin(&self, id: RequestId, ask: Ask) -> Result<(Arc<Job>, u32, u32), Failure> {
        let services = self.clone();
        let max_part_bytes = ask.part;
        let timeout = Duration::from_millis(ask.timeout_ms);
        let reconnect_timeout = Duration::from_millis(ask.away_ms);
        let work = move |output| async move {
            services.0.outcomes.once(ask.id, output, |output| services.serve(ask, output)).await
        };
        let job = self.0.jobs.begin(id, timeout, work)?;
        job.allow_away(reconnect_timeout);
        Ok((job, 0, max_part_bytes))
    }

    async fn serve(&self, ask: Ask, output: Output) -> Result<(), Failure> {
        match ask.service.as_str() {
            service::ECHO => {
                output.write(&ask.body).await;
                Ok(())
            }
            service::NODE => {
                let info = serde_json::to_vec(&self.0.machine.info().await?);
                output.write(&info.expect("node info always serializes to JSON")).await;
                Ok(())
            }
            service::DATA => {
                let copies = self.0.apps.tasks.data(decode(&ask.body).map_err(unreadable)?).await?;
                output.write(&encode(&copies)).await;
                Ok(())
            }
            service::OUTCOME => {
                output.write(&encode(&self.0.outcomes.find(decode(&ask.body).map_err(unreadable)?))).await;
                Ok(())
            }
            service::APP => self.0.apps.run(&ask, &output).await,
            service::EXEC | service::EXEC_WITH_INPUT => self.0.exec.run(&ask, &output).await,
            service::FILE | service::FILE_AS => self.0.files.write(&ask, &output).await,
            service::UPGRADE => self.0.program.upgrade(&ask, &output).await,
            other => Err(longshore_wire::legacy::unknown_service(other)),
        }
    }
}

fn unreadable(error: DecodeError) -> Failure {
    Failure::new(Code::Unsupported, error.to_string())
}
