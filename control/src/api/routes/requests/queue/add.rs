//! `POST /v1/queue`: freezes the targets, replicates the file, and commits the entry.

use super::{MAX_LISTED_COMMAND_BYTES, maintenance};
use crate::api::middleware::access::{CallerName, CallerToken};
use crate::api::middleware::site::Site;
use crate::api::routes::requests::{exec, files};
use crate::api::views::read::parse_field;
use crate::api::views::targets::{self, Targets};
use crate::api::{Api, Context, views};
use crate::clock::now_ms;
use crate::consensus::audit::mark_audited;
use longshore_api::Consistency;
use longshore_api::files::SendFile;
use longshore_api::queue::{NewQueueEntry, QueueEntry};
use longshore_api::requests::Exec;
use longshore_http::{Input, Problem};
use longshore_state::queue::{Action, Blob, Counts, MAX_TTL_MS, QueueCommand, Request, TargetState};
use longshore_state::{Command, Sealed, State};
use longshore_wire::file::{FileContent, FileWrite};
use longshore_wire::job::ExecInput;
use longshore_wire::{Code, Digest, Failure, NodeId};
use std::sync::Arc;
use std::time::Duration;
use ulid::Ulid;

const DEFAULT_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
const MAX_TTL: Duration = Duration::from_millis(MAX_TTL_MS);

/// The parts of a request that depend on its kind.
pub(super) struct Work {
    pub(super) workers: Vec<NodeId>,
    pub(super) action: Action,
    pub(super) batch: Option<usize>,
    /// The uploaded file or input, and the size that the caller states.
    pub(super) upload: Option<(FileContent, u64)>,
    pub(super) sealed: Option<Sealed>,
}

pub(super) async fn add(api: Api, input: Input<0, (), NewQueueEntry>) -> Result<QueueEntry, Problem> {
    let CallerName(who) = input.extension();
    let token = input.extension::<CallerToken>().digest;
    let site = input.extension::<Site>();
    let NewQueueEntry { exec, file, configure, reboot, upgrade, max_failures, expires, dry_run } = input.body;
    if configure.is_some() || reboot.is_some() || upgrade.is_some() {
        site.require_unrestricted("configure, reboot or upgrade workers")?;
    }
    let ttl = parse_ttl(expires.as_deref())?;
    let state = site.view(api.read(Consistency::Linearizable).await?);
    let Work { workers, action, batch, upload, sealed } = match (exec, file, configure, reboot, upgrade) {
        (Some(exec), None, None, None, None) => exec_work(&api, &site, &state, exec).await?,
        (None, Some(file), None, None, None) if dry_run || file.sha256.is_some() => file_work(&api, &state, file)?,
        (None, Some(_), None, None, None) => {
            return Err(Problem::invalid("sha256: upload the file first, with PUT /v1/files"));
        }
        (None, None, Some(configure), None, None) => maintenance::configure_work(&api, &state, configure).await?,
        (None, None, None, Some(reboot), None) => maintenance::reboot_work(&state, reboot)?,
        (None, None, None, None, Some(upgrade)) => maintenance::upgrade_work(&api, &state, upgrade)?,
        _ => return Err(Problem::invalid("send one of exec, file, configure, reboot and upgrade")),
    };
    check_not_all_replaced(&state, &workers)?;
    let request = Arc::new(Request {
        id: Ulid::generate().into(),
        who,
        token,
        site: state.auth().tokens().find(|found| Some(found.digest) == token).and_then(|token| token.selector.clone()),
        max_failures: max_failures.or(action.is_maintenance().then_some(0)),
        action,
        sealed,
        blob: upload.map(|(content, size)| Blob { digest: content.digest, size }),
        batch,
        ttl_ms: millis(ttl),
    });
    state.queue().check_quota(&request, workers.len(), state.level())?;
    let mut counts = Counts::default();
    counts[TargetState::Waiting] = workers.len();
    let command = Command::Queue(QueueCommand::Add { request: Arc::clone(&request), workers });
    // Check the feature level before replicating: an older control node would reject the file as an invalid archive.
    if let Err(failure @ Failure { code: Code::Unsupported, .. }) = state.check_command(&command) {
        return Err(failure.into());
    }
    let describe = || views::queue::request(&request, now_ms(), counts, Some(MAX_LISTED_COMMAND_BYTES));
    if dry_run {
        mark_audited();
        return Ok(QueueEntry { id: String::new(), ..describe() });
    }
    if let Some((content, size)) = upload {
        replicate(&api, content, size).await?;
    }
    api.group.propose_one(command).await?;
    let entry = describe();
    tracing::info!(
        target: "longshore::audit",
        who = entry.who, id = entry.id, kind = %entry.kind, what = entry.name, workers = entry.workers,
        "audit: queue"
    );
    Ok(entry)
}

/// Whether a word has arguments or variables. The directories of an absolute path may have any name.
fn is_command_line(word: &str) -> bool {
    let name = if word.starts_with('/') { word.rsplit('/').next().unwrap_or(word) } else { word };
    name.contains(|character: char| character.is_whitespace() || character == '=')
}

async fn exec_work(api: &Context, site: &Site, state: &State, exec: Exec) -> Result<Work, Problem> {
    let Exec { selector, nodes, batch, timeout, command, stdin_base64, stdin_file } = exec;
    exec::check_command(&command)?;
    if command.first().is_some_and(String::is_empty) {
        return Err(Problem::invalid("command: the name of the executable is empty"));
    }
    // Every reader sees the name of the executable, so it must not be a whole command line.
    if command.first().is_some_and(|name| is_command_line(name)) {
        return Err(Problem::invalid(
            "command: the name of the executable contains a space or `=`; pass each argument as a word of its own, or \
             write `sh -c 'COMMAND'`",
        ));
    }
    let workers = resolve(state, selector, nodes)?;
    let action = Action::Exec { command, timeout_ms: millis(targets::parse_timeout(timeout)?) };
    let mut batch = targets::parse_batch(batch, workers.len())?;
    let upload = match exec::parse_input(stdin_base64, stdin_file)? {
        None => None,
        // Input may be secret, so even a short one stays out of the log and the snapshots.
        Some(ExecInput::Inline(bytes)) => {
            let (digest, size) = api.files.put(bytes.as_slice(), site.uploader(state)).await?;
            Some((FileContent { digest, holder: api.node_id, rate: None }, size))
        }
        Some(ExecInput::File { content, size }) => {
            batch.get_or_insert(files::DEFAULT_BATCH);
            Some((content, size))
        }
    };
    Ok(Work { workers, action, batch, upload, sealed: None })
}

fn file_work(api: &Context, state: &State, file: SendFile) -> Result<Work, Problem> {
    // Every worker would reject this, but possibly days later.
    if file.to.split('/').any(|component| component == "..") {
        return Err(Problem::invalid("to: specify the path without '..'"));
    }
    let workers = resolve(state, file.selector, file.nodes)?;
    let batch = targets::parse_batch(file.batch, workers.len())?.unwrap_or(files::DEFAULT_BATCH).min(workers.len());
    let rate = files::worker_rate(file.rate, file.total_rate, batch);
    // Only a dry run has no digest.
    let digest = file.sha256.map_or(Ok(Digest([0; 32])), |digest| parse_field("sha256", &digest))?;
    let holder = file.holder.map_or(Ok(api.node_id), |holder| parse_field("holder", &holder))?;
    let SendFile { to: path, name, size, mode, keep_mode, owner, .. } = file;
    let write = FileWrite { path, name, size, mode, keep_mode, owner, content: None };
    let upload = Some((FileContent { digest, holder, rate: None }, size));
    Ok(Work { workers, action: Action::File { write, rate }, batch: Some(batch), upload, sealed: None })
}

pub(super) fn resolve(state: &State, selector: Option<String>, nodes: Vec<String>) -> Result<Vec<NodeId>, Problem> {
    let targets = Targets { selector, nodes, task: None }.resolve(state)?;
    Ok(targets.into_iter().map(|(worker, _)| worker).collect())
}

/// Rejects an entry that could run nowhere: until a replacement connects, its name still selects the old machine.
fn check_not_all_replaced(state: &State, workers: &[NodeId]) -> Result<(), Failure> {
    let Some(&first) = workers.first() else { return Ok(()) };
    if workers.iter().any(|&worker| state.auth().replaced_worker(worker).is_none()) {
        return Ok(());
    }
    let name = state.nodes().node_name(first);
    let message = format!("'{name}' is being replaced; queue this once the new machine has connected");
    Err(Failure::new(Code::Conflict, message))
}

/// Copies an uploaded file from the temporary cache to the disks of a majority of the voters.
async fn replicate(api: &Context, content: FileContent, size: u64) -> Result<(), Problem> {
    let read_failure = |error| Failure::new(Code::Internal, format!("cannot read the uploaded file: {error}"));
    let cached = api.files.get(content).await?;
    let path = cached.path().ok_or_else(|| read_failure(std::io::Error::from(std::io::ErrorKind::NotFound)))?;
    let file = tokio::fs::File::open(path).await.map_err(read_failure)?;
    let actual_size = file.metadata().await.map_err(read_failure)?.len();
    if actual_size != size {
        return Err(Problem::invalid(format!("size: the uploaded file has {actual_size} bytes, not {size}")));
    }
    api.blobs.store_copy(file, content.digest).await?;
    Ok(api.replication.replicate(content.digest).await?)
}

fn parse_ttl(text: Option<&str>) -> Result<Duration, Problem> {
    let Some(text) = text else { return Ok(DEFAULT_TTL) };
    match longshore_input::parse_duration(text) {
        Ok(ttl) if (Duration::from_secs(1)..=MAX_TTL).contains(&ttl) => Ok(ttl),
        Ok(_) => Err(Problem::invalid("expires: expected a duration from 1s to 365d")),
        Err(reason) => Err(Problem::invalid(format!("expires: '{text:.80}' is not a duration: {reason}"))),
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
