//! `/v1/queue`: adds entries, shows their outcomes, and cancels them.

mod add;
mod maintenance;

use crate::api::views::enums;
use crate::api::views::queue::Viewer;
use crate::api::views::read::{parse_field, parse_selector};
use crate::api::{Api, Routes};
use longshore_api::Consistency;
use longshore_api::queue::{
    self, CancelQueueQuery, QueueDetails, QueueEntry, QueueListQuery, QueueQuery, QueueTargetState,
};
use longshore_http::{Input, Problem};
use longshore_state::Command;
use longshore_state::queue::{Phase, QueueCommand, Target};

/// The maximum number of targets in one response. Each may have 4 KiB of output.
const MAX_PAGE_TARGETS: usize = 500;
/// How much of each command a list includes.
const MAX_LISTED_COMMAND_BYTES: usize = 256;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(queue::ADD, add::add).add(queue::LIST, list).add(queue::SHOW, show).add(queue::CANCEL, cancel)
}

async fn list(api: Api, input: Input<0, QueueListQuery>) -> Result<Vec<QueueEntry>, Problem> {
    let state = api.read(input.query.consistency).await?;
    let mut viewer = Viewer::new(state, &input.extension(), input.extension());
    if let Some(selector) = &input.query.selector {
        viewer.select(&parse_selector(selector)?);
    }
    Ok(viewer.entries().map(|entry| viewer.entry(entry, MAX_LISTED_COMMAND_BYTES)).collect())
}

async fn show(api: Api, input: Input<1, QueueQuery>) -> Result<QueueDetails, Problem> {
    let query = &input.query;
    let after = query.after.as_ref().map(|after| parse_field("after", after)).transpose()?;
    let limit = query.limit.unwrap_or(MAX_PAGE_TARGETS).clamp(1, MAX_PAGE_TARGETS);
    if query.state == Some(QueueTargetState::Other) {
        return Err(Problem::invalid("state: expected waiting, started, done, failed, not_done or unknown"));
    }
    let state = api.read(query.consistency).await?;
    let index = state.applied();
    let viewer = Viewer::new(state, &input.extension(), input.extension());
    let entry = viewer.find(&input.path[0])?;
    let is_selected = |target: &Target| {
        let has_ended_after = |seen| matches!(target.phase, Phase::Ended { index, .. } if index > seen);
        query.state.is_none_or(|state| state == enums::target_state(target.state()))
            && query.ended_after.is_none_or(has_ended_after)
    };
    let mut selected = entry.targets(after).filter(|(worker, target)| is_selected(target) && viewer.sees(*worker));
    let targets = viewer.targets(entry, selected.by_ref().take(limit));
    let next = selected.next().and(targets.last()).map(|last| last.line.result.node.clone());
    Ok(QueueDetails { entry: viewer.entry(entry, usize::MAX), targets, next, index })
}

async fn cancel(api: Api, input: Input<1, CancelQueueQuery>) -> Result<QueueEntry, Problem> {
    let site = input.extension();
    let token = input.extension();
    let [id] = &input.path;
    let viewer = Viewer::new(api.read(Consistency::Linearizable).await?, &site, token);
    let request = &viewer.find(id)?.request;
    if request.token != token.digest {
        site.require_unrestricted("cancel what another caller has queued")?;
    }
    api.group.propose_one(Command::Queue(QueueCommand::Cancel { id: request.id, force: input.query.force })).await?;
    let viewer = Viewer::new(api.read_after_write().await, &site, token);
    Ok(viewer.entry(viewer.find(id)?, MAX_LISTED_COMMAND_BYTES))
}
