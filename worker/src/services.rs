//! Answers what control nodes and clients ask this worker.
//!
//! ```text
//! ask, more, stop ─▶ jobs ─▶ echo · node · app · exec · file · upgrade   an answer in parts, which can be ended
//! streams ────────────────▶ forward · files                            a connection to a port, a file
//! echo ───────────────────▶ the same bytes                             for clients, and for a control node that looks whether anybody is there
//! ```
//!
//! A service is an `async` function that writes its answer to an [`Output`]. When it is dropped, all that it has begun ends. It is
//! never run twice for one question, and it holds up neither the session nor the other services. Only the commands of `exec`
//! outlive the worker: each has a guard process.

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

/// What the services need.
pub(crate) struct ServiceOptions<'a> {
    pub(crate) options: &'a Options,
    pub(crate) folder: &'a DataFolder,
    /// This start of the worker.
    pub(crate) boot: RequestId,
    pub(crate) tasks: Supervisor,
    pub(crate) archives: Arc<Archives>,
    pub(crate) downloader: Downloader,
    pub(crate) mailbox: Mailbox,
    pub(crate) session: watch::Receiver<CurrentSession>,
    pub(crate) background: Background,
}

/// All services. Cheap to clone.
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
    /// Also begins to report on the machine.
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

    /// Answers a request that names this worker.
    pub(crate) fn answer(&self, request: Request) {
        let found = match request.class.as_str() {
            class::ASK => decode(&request.body).map_err(unreadable).and_then(|ask| self.begin(request.id, ask)).map(Ok),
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
                let message = format!("this worker does not know '{other}'");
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

    /// Takes a stream to a port of this machine, or from a file.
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

    /// Serves a stream, and holds its session until then: the worker may have another owner meanwhile.
    fn stream<F: Future<Output = ()> + Send + 'static>(&self, session: &Session, serve: impl FnOnce(Self) -> F) {
        let (session, serving) = (session.clone(), serve(self.clone()));
        let serving = async move {
            serving.await;
            drop(session);
        };
        let Background { stop, tracker } = &self.0.background;
        tracker.spawn(stop.clone().run_until_cancelled_owned(serving));
    }

    /// Begins a job, whose first part is the answer.
    fn begin(&self, id: RequestId, ask: Ask) -> Result<(Arc<Job>, u32, u32), Failure> {
        let (services, part) = (self.clone(), ask.part);
        let [limit, away] = [ask.timeout_ms, ask.away_ms].map(Duration::from_millis);
        let work = move |output| async move {
            services.0.outcomes.once(ask.id, output, |output| services.serve(ask, output)).await
        };
        let job = self.0.jobs.begin(id, limit, work)?;
        job.allow_away(away);
        Ok((job, 0, part))
    }

    async fn serve(&self, ask: Ask, output: Output) -> Result<(), Failure> {
        match ask.service.as_str() {
            service::ECHO => {
                output.write(&ask.body).await;
                Ok(())
            }
            service::NODE => {
                let info = serde_json::to_vec(&self.0.machine.info().await?);
                output.write(&info.expect("it has only texts and numbers")).await;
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
