//! The caller's end of a [map](longshore_wire::map). It sends the bodies of jobs as the cluster asks for them, repeats
//! failed jobs, and continues on another control node if its own is lost.

use crate::common::reconnect::{Reconnect, STREAM_IDLE_TIMEOUT};
use crate::common::remote::Remote;
use crate::error::{CliError, Exit};
use crate::output;
use anyhow::Context as _;
use bytes::Bytes;
use longshore_api::requests::{self, JobError, MapQuery};
use longshore_api::{Code, Outcome};
use longshore_spawn::JoinSet;
use longshore_transport::map_frames::{Backlog, Frame, FrameQueue, FrameReader};
use longshore_wire::map::{Kind, MAX_PAYLOAD_BYTES, UPGRADE_PROTOCOL};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) enum Body {
    Bytes(Bytes),
    File(PathBuf),
    /// It cannot be repeated.
    Stdin,
}

/// What has happened to a job, which has the number that [`Map::submit`] was given.
pub(crate) enum Event {
    /// [`Map::takes_job`] has become true.
    Wanted,
    Reply(u32, Bytes),
    /// The job has failed and runs again, so its reply so far is void.
    Repeated(u32),
    /// The job's last attempt has succeeded on the named worker, or has failed.
    Ended(u32, Result<String, JobError>),
}

struct Job {
    body: Body,
    retries_left: u32,
    is_sent: bool,
    /// The part of the body that has not been sent.
    unsent: Option<Box<dyn Read>>,
}

struct Connection {
    frames: FrameReader<Box<dyn AsyncRead + Unpin>>,
    output: FrameQueue,
    /// How many more jobs the control node takes.
    wanted: u32,
    /// A job for each chunk that its worker has asked for.
    credits: VecDeque<u32>,
    _writer: JoinSet<()>,
}

pub(crate) struct Map<'a> {
    remote: &'a Remote,
    query: MapQuery,
    retries: u32,
    connection: Option<Connection>,
    reconnect: Reconnect,
    jobs: BTreeMap<u32, Job>,
    /// The jobs that wait to be sent again.
    repeats: VecDeque<u32>,
    events: VecDeque<Event>,
}

impl<'a> Map<'a> {
    /// Fails if the cluster has no such request, or no worker for it.
    pub(crate) async fn open(remote: &'a Remote, query: MapQuery, retries: u32) -> anyhow::Result<Self> {
        let connection = Some(Connection::open(remote, &query).await?);
        let (jobs, repeats, events) = Default::default();
        Ok(Self { remote, query, retries, connection, reconnect: Reconnect::Connected, jobs, repeats, events })
    }

    pub(crate) fn takes_job(&self) -> bool {
        self.repeats.is_empty() && self.connection.as_ref().is_some_and(|connection| connection.wanted > 0)
    }

    /// Whether every job has ended, and that was reported.
    pub(crate) fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.events.is_empty()
    }

    /// Sends a job. [`Self::takes_job`] must be true.
    pub(crate) fn submit(&mut self, number: u32, body: Body) {
        self.jobs.insert(number, Job { body, retries_left: self.retries, is_sent: false, unsent: None });
        self.send(number);
    }

    /// Drives the map until something happens. Cancel safe. After an error, the jobs that were sent have all been
    /// reported, and the others have not run.
    pub(crate) async fn next_event(&mut self) -> anyhow::Result<Event> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            let Some(connection) = &mut self.connection else {
                match Connection::open(self.remote, &self.query).await {
                    Ok(connection) => (self.connection, self.reconnect) = (Some(connection), Reconnect::Connected),
                    Err(error) => self.reconnect.wait_or_fail(self.remote, error).await?,
                }
                continue;
            };
            if connection.wanted > 0
                && let Some(number) = self.repeats.pop_front()
            {
                self.send(number);
                self.events.extend(self.takes_job().then_some(Event::Wanted));
                continue;
            }
            tokio::select! {
                biased;
                frame = connection.frames.recv() => match frame {
                    Ok(frame) => self.on_frame(frame)?,
                    Err(_) => self.disconnect(),
                },
                () = connection.output.backlog().wait_for_room(), if !connection.credits.is_empty() => self.send_chunk()?,
                () = tokio::time::sleep(STREAM_IDLE_TIMEOUT) => self.disconnect(),
            }
        }
    }

    /// Whether the job has not ended, but may have run.
    pub(crate) fn is_cut_off(&self, number: u32) -> bool {
        self.jobs.get(&number).is_some_and(|job| job.is_sent || job.retries_left < self.retries)
    }

    fn on_frame(&mut self, Frame { kind, number, payload }: Frame) -> anyhow::Result<()> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let error =
            || serde_json::from_slice::<JobError>(&payload).context("the control node has sent an invalid error");
        match kind {
            Kind::Want => {
                connection.wanted += number;
                self.events.extend(self.takes_job().then_some(Event::Wanted));
            }
            Kind::Credit => connection.credits.push_back(number),
            Kind::Data => self.events.push_back(Event::Reply(number, payload)),
            Kind::Done => self.end(number, Ok(String::from_utf8_lossy(&payload).into_owned())),
            Kind::Failed => {
                connection.credits.retain(|job| *job != number);
                self.fail(number, error()?);
            }
            Kind::Closing => {
                let error = error()?;
                self.jobs.values_mut().for_each(|job| job.is_sent &= error.outcome != Outcome::NotDone);
                return Err(CliError::new(error.code.into(), error.detail).into());
            }
            Kind::Job | Kind::Begin | Kind::Limit => anyhow::bail!("the control node has sent an unexpected frame"),
        }
        Ok(())
    }

    fn send(&mut self, number: u32) {
        let Some((connection, job)) = self.connection.as_mut().zip(self.jobs.get_mut(&number)) else { return };
        match job.body.open().and_then(|mut reader| Ok((read_chunk(&mut reader)?, reader))) {
            Ok((chunk, reader)) => {
                let is_whole = chunk.len() < MAX_PAYLOAD_BYTES;
                connection.output.push(if is_whole { Kind::Job } else { Kind::Begin }, number, &chunk);
                connection.wanted -= 1;
                (job.is_sent, job.unsent) = (true, (!is_whole).then_some(reader));
            }
            Err(error) => {
                self.end(number, Err(job_error(Code::Internal, Outcome::NotDone, format!("cannot read it: {error}"))))
            }
        }
    }

    fn send_chunk(&mut self) -> anyhow::Result<()> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let credited = connection.credits.pop_front().and_then(|number| Some((number, self.jobs.get_mut(&number)?)));
        if let Some((number, job)) = credited
            && let Some(reader) = &mut job.unsent
        {
            let chunk = read_chunk(reader).with_context(|| format!("cannot read {}", job.body.name()))?;
            connection.output.push(Kind::Data, number, &chunk);
            job.unsent.take_if(|_| chunk.is_empty());
        }
        Ok(())
    }

    fn fail(&mut self, number: u32, error: JobError) {
        match self.jobs.get_mut(&number) {
            Some(job) if job.retries_left > 0 => {
                (job.retries_left, job.is_sent, job.unsent) = (job.retries_left - 1, false, None);
                self.repeats.push_back(number);
                self.events.push_back(Event::Repeated(number));
            }
            _ => self.end(number, Err(error)),
        }
    }

    fn end(&mut self, number: u32, result: Result<String, JobError>) {
        if self.jobs.remove(&number).is_some() {
            self.events.push_back(Event::Ended(number, result));
        }
    }

    fn disconnect(&mut self) {
        self.connection = None;
        let error = job_error(Code::Unavailable, Outcome::Unknown, "lost contact with the control node".to_owned());
        for number in Vec::from_iter(self.jobs.iter().filter(|(_, job)| job.is_sent).map(|(number, _)| *number)) {
            self.fail(number, error.clone());
        }
    }
}

impl Connection {
    async fn open(remote: &Remote, query: &MapQuery) -> anyhow::Result<Self> {
        let call = remote.api.call(requests::MAP, []).query(query);
        let response = call.header("connection", "upgrade").header("upgrade", UPGRADE_PROTOCOL).send().await?;
        let (reader, writer) = tokio::io::split(response.upgrade().await?);
        let (output, mut writing) = (FrameQueue::new(Backlog::default()), JoinSet::new());
        let queue = output.clone();
        // The reader notices a broken connection too.
        writing.spawn(async move { drop(queue.write_to(writer).await) });
        Ok(Self {
            frames: FrameReader::new(Box::new(reader)),
            output,
            wanted: 0,
            credits: VecDeque::new(),
            _writer: writing,
        })
    }
}

impl Body {
    fn open(&self) -> io::Result<Box<dyn Read>> {
        Ok(match self {
            Self::Bytes(bytes) => Box::new(Cursor::new(bytes.clone())),
            Self::File(path) => Box::new(File::open(path)?),
            Self::Stdin => Box::new(output::stdin()),
        })
    }

    fn name(&self) -> String {
        match self {
            Self::File(path) => path.display().to_string(),
            Self::Bytes(_) | Self::Stdin => "standard input".to_owned(),
        }
    }
}

/// Returns a shorter chunk only at the end.
fn read_chunk(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(MAX_PAYLOAD_BYTES);
    reader.take(MAX_PAYLOAD_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

pub(crate) fn job_error(code: Code, outcome: Outcome, detail: String) -> JobError {
    JobError { code, outcome, detail, ..JobError::default() }
}

/// Describes a failed job.
pub(crate) fn describe(error: &JobError) -> String {
    let worker = error.node_name.as_ref().map(|name| format!("on '{name}': ")).unwrap_or_default();
    let note = if error.outcome == Outcome::Unknown { " (the request may have been carried out)" } else { "" };
    format!("{worker}{}{note}", error.detail)
}

/// Formats a duration for a [`MapQuery`].
pub(crate) fn duration_text(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}

/// Resolves on SIGINT or SIGTERM, with the error that the command ends with. Its temporary files can then be removed.
pub(crate) fn interrupted() -> io::Result<impl Future<Output = CliError>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => CliError::new(Exit::Failed, "stopped by Ctrl-C"),
            _ = terminate.recv() => CliError::new(Exit::Failed, "stopped by SIGTERM"),
        }
    })
}
