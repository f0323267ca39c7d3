//! `/v1/data/save` and `/v1/data/load`: copies an instance's data from or to one worker as a tar.

mod exports;
mod workload;

use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::lines::{LinesResponse, done, failed, pending, stream_lines};
use crate::api::views::read::parse_field;
use crate::api::views::targets::{self, find_worker};
use crate::api::{Api, Context, Routes};
use crate::workers::{FanOutRequest, ResponseEvent};
use futures_util::{Stream, StreamExt as _};
use longshore_api::data_transfer::{self, DataExport, LoadData, LoadedData, SaveData, TransferLine};
use longshore_api::files::UploadedFile;
use longshore_api::{Consent, Consistency};
use longshore_http::{Input, Problem};
use longshore_state::{Command, Node, State};
use longshore_wire::data::DataFilter;
use longshore_wire::data_transfer::{DataLoad, DataSave, DataTransfer, Export, Loaded, SaveMode, TransferProgress};
use longshore_wire::file::FileContent;
use longshore_wire::job::handler;
use longshore_wire::{Failure, NodeId, decode_all, encode};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use ulid::Ulid;
use workload::WorkloadLookup;

/// The timeout of one job. A repeated load resumes its download.
const JOB_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// A worker abandons a job after this long without its caller.
const MAX_DISCONNECT_TIME: Duration = Duration::from_secs(300);

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(data_transfer::SAVE, save)
        .add(data_transfer::LOAD, load)
        .add(data_transfer::READ_EXPORT, exports::read)
        .add(data_transfer::DELETE_EXPORT, exports::delete)
}

/// Has a worker pack a data directory. This needs no quorum.
async fn save(api: Api, input: Input<0, (), SaveData>) -> LinesResponse<TransferLine> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let must_be_whole = !input.consents().contains(Consent::Force);
    let SaveData { instance, node, app, copy, pause, live, timeout } = input.body;
    let mode = match (pause, live) {
        (true, true) => return Err(Problem::invalid("expected at most one of `pause` and `live`")),
        (true, false) => SaveMode::Pause,
        (false, true) => SaveMode::Live,
        (false, false) => SaveMode::Verify,
    };
    let timeout = targets::parse_timeout(timeout)?;
    let state = api.read_best_effort().await;
    let view = site.view(Arc::clone(&state));
    let worker = find_worker(&view, &node)?;
    let lookup = WorkloadLookup { api: &api, state: &state, view: &view, worker, caller: &caller, timeout };
    let workload = lookup.resolve(&instance, app.as_deref()).await?;
    let save = DataSave {
        filter: DataFilter { instance, app: Some(workload.app.clone()), copy },
        user: workload.user,
        keep_owners: workload.keep_owners,
        mode,
        must_be_whole,
    };
    let job = job_request(worker.id, &DataTransfer::Save(save), caller, timeout);
    Ok(stream_lines(&api, 1, run_job(&api, job, worker, workload.app)?.map(|line| [line])))
}

/// Has a worker load an uploaded tar, and records that it has the instance's data.
async fn load(api: Api, input: Input<0, (), LoadData>) -> LinesResponse<TransferLine> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let LoadData { instance, node, app, file, unpacked_size, id, rate, timeout } = input.body;
    let timeout = targets::parse_timeout(timeout)?;
    let id = id.map_or_else(|| Ok(Ulid::generate().into()), |id| parse_field("id", &id))?;
    let content = file.as_ref().map(|file| parse_content(file, rate)).transpose()?;
    let state = api.read(Consistency::Linearizable).await?;
    let view = site.view(Arc::clone(&state));
    let worker = find_worker(&view, &node)?;
    let lookup = WorkloadLookup { api: &api, state: &state, view: &view, worker, caller: &caller, timeout };
    let workload = lookup.resolve_for_load(&instance, app.as_deref()).await?;
    // This handle keeps the tar on this node until the response ends.
    let cached_file = match content {
        Some(content) => Some(api.files.get(content).await?),
        None => None,
    };
    let load = DataLoad {
        id,
        instance: instance.clone(),
        app: workload.app.clone(),
        short_id: worker.short_id,
        user: workload.user,
        keep_owners: workload.keep_owners,
        policy: workload.policy,
        revision: state.flows().nodes().newest_revision(),
        size: file.map_or(0, |file| file.size),
        unpacked_size: unpacked_size.unwrap_or(0),
        content: content.map(|content| FileContent { holder: api.node_id, ..content }),
    };
    let node = worker.id;
    let job = job_request(node, &DataTransfer::Load(load), caller, timeout);
    let context = Arc::clone(&api);
    let warning = pin_warning(&state, &instance, worker);
    let lines = run_job(&api, job, worker, workload.app)?.then(move |mut line| {
        let _retained = &cached_file;
        if let Some(loaded) = &mut line.loaded {
            loaded.warnings.extend(warning.clone());
        }
        record_location(Arc::clone(&context), instance.clone(), node, line)
    });
    Ok(stream_lines(&api, 1, lines.map(|line| [line])))
}

/// Warns if pins reserve all of an instance's tasks for other workers. It names none, as they may be at other sites.
fn pin_warning(state: &State, instance: &str, worker: &Node) -> Option<String> {
    let record = state.flows().instances().get(instance)?;
    let task_count = record.on.task_count()?;
    let group = state.nodes().workers().filter(|node| record.group_of(node) == record.group_of(worker));
    let data = state.flows().data();
    // Loaded data takes precedence over a default pin that has no task.
    let holds = |node: &Node| !data.pins_by_default(record) || state.flows().tasks().at(instance, node.id).is_some();
    let has_pin = |node: &Node| data.instances_pinned_to(node.id).contains(instance) && holds(node);
    if has_pin(worker) || group.filter(|node| has_pin(node)).count() < task_count {
        return None;
    }
    Some(format!(
        "'{instance}' is pinned elsewhere, so it will not use the data on {} until a pin is released; see `longshore flow show {instance}`",
        worker.name
    ))
}

fn parse_content(file: &UploadedFile, rate: Option<u64>) -> Result<FileContent, Problem> {
    Ok(FileContent {
        digest: parse_field("file.sha256", &file.sha256)?,
        holder: parse_field("file.holder", &file.holder)?,
        rate: rate.map(|rate| rate.max(1)),
    })
}

fn job_request(worker: NodeId, request: &DataTransfer, caller: String, disconnect_timeout: Duration) -> FanOutRequest {
    FanOutRequest {
        workers: vec![worker],
        handler: handler::DATA_TRANSFER,
        body: encode(request),
        caller,
        timeout: JOB_TIMEOUT,
        max_concurrency: None,
        disconnect_timeout: Some(disconnect_timeout.min(MAX_DISCONNECT_TIME)),
    }
}

/// Runs the job, and yields its progress and then one line with its outcome.
fn run_job(
    api: &Context,
    job: FanOutRequest,
    worker: &Node,
    app: String,
) -> Result<impl Stream<Item = TransferLine> + Send + use<>, Failure> {
    // The result may arrive with the end of the response or before it.
    let mut last_line = TransferLine { result: pending(worker.id, Some(&worker.name)), ..TransferLine::default() };
    Ok(api.fan_out.stream_responses(job)?.filter_map(move |response| {
        let result = last_line.result.clone();
        let mut progress_line = None;
        if let ResponseEvent::Part(bytes) | ResponseEvent::End(Ok(bytes)) = &response.event {
            match decode_all(bytes).unwrap_or_default().pop() {
                Some(TransferProgress::Bytes(bytes)) => {
                    progress_line = Some(TransferLine { bytes: Some(bytes), ..last_line.clone() });
                }
                Some(TransferProgress::Saved(export)) => last_line.export = Some(describe_export(export)),
                Some(TransferProgress::Loaded(Loaded { path, set_aside })) => {
                    last_line.loaded = Some(LoadedData { app: app.clone(), path, set_aside, warnings: Vec::new() });
                }
                None => {}
            }
        }
        ready(match response.event {
            ResponseEvent::Part(_) => progress_line,
            ResponseEvent::End(Ok(_)) => Some(TransferLine { result: done(result), ..last_line.clone() }),
            ResponseEvent::End(Err(failure)) => {
                Some(TransferLine { result: failed(result, &failure), ..last_line.clone() })
            }
        })
    }))
}

fn describe_export(Export { id, app, in_use, tar, omitted }: Export) -> DataExport {
    DataExport {
        id: id.to_string(),
        app,
        size: tar.size,
        sha256: tar.digest.to_string(),
        in_use,
        verified: tar.is_verified,
        changed_files: tar.changed_files,
        external_links: tar.external_links,
        omitted,
    }
}

/// If the line reports loaded data, commits its location, so that the placer prefers that worker.
async fn record_location(api: Arc<Context>, instance: String, node: NodeId, mut line: TransferLine) -> TransferLine {
    let Some(loaded) = &line.loaded else { return line };
    let command = Command::SetDataLocation { instance, app: loaded.app.clone(), node, present: true };
    if let Err(failure) = api.group.propose_one(command).await {
        let reason = format!("the data was loaded, but recording its location failed: {failure}; repeat the command");
        line.result = failed(line.result, &Failure::unknown(failure.code, reason));
    }
    line
}
