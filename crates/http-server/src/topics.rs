//! The topic routes that the API and the app socket share: append, read, show and commit.

mod append;
mod lines;
mod read;
mod retention;

pub(crate) use append::{describe_appended, parse_record};
pub use retention::{format_retention, parse_retention};

use crate::kv::write_id;
use crate::{Input, Problem, Routes, convert};
use axum::extract::State;
use axum::http::Extensions;
use longshore_api::topics::{
    self as api, ConsumerGroup, GroupName, GroupOffset, GroupSeek, PartitionOffsets, TopicSummary,
};
use longshore_api::{Empty, ReadQuery};
use longshore_wire::checkpoint::{Checkpoint, NewState, SavedState};
use longshore_wire::kv::WriteId;
use longshore_wire::topic::{
    Append, Commit, CommitOffset, GroupInfo, PartitionInfo, TopicInfo, TopicReply, TopicRequest,
};
use longshore_wire::{Code, Failure, RequestId};
use tokio_util::sync::CancellationToken;

/// The backend of the topic routes: a control node's local topics, or a worker's proxy to the topics of the control
/// node that manages it.
pub trait Store: Clone + Send + Sync + 'static {
    /// Returns the store that serves the reads of the caller whose request has these extensions.
    #[must_use]
    fn for_reader(self, _: &Extensions) -> Self {
        self
    }

    /// Executes a request. A write that reuses an id returns the original outcome.
    fn request(
        &self,
        id: Option<WriteId>,
        request: TopicRequest,
    ) -> impl Future<Output = Result<TopicReply, Failure>> + Send;

    /// Stores records in the worker's outbox. A recently used id stores nothing.
    fn buffer(&self, id: Option<RequestId>, append: Append) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// Returns the topic routes. Cancelling `stop` aborts their streams.
pub fn routes<S: Store>(store: S, stop: CancellationToken) -> Routes<S> {
    Routes::new(store)
        .add_limited(api::APPEND, append::MAX_BODY_BYTES, append::append)
        .add(api::READ, move |State(store), input| read::read(store, stop.clone(), input))
        .add(api::SHOW, show)
        .add(api::SHOW_GROUP, show_group)
        .add(api::COMMIT, commit)
        .add_limited(api::CHECKPOINT, append::MAX_BODY_BYTES, checkpoint)
}

/// Handles the request that describes one topic.
async fn show<S: Store>(State(store): State<S>, input: Input<1, ReadQuery>) -> Result<api::Topic, Problem> {
    let TopicInfo { name, keep, partitions, groups, id } =
        fetch_info(&store, &input.path[0], None, &input.query).await?;
    let summary = TopicSummary {
        keep: format_retention(&name, keep),
        name,
        partitions: u32::try_from(partitions.len()).unwrap_or(u32::MAX),
        records: partitions.iter().map(|partition| partition.records).sum(),
        bytes: partitions.iter().map(|partition| partition.bytes).sum(),
        lag: groups.iter().map(|group| group.offsets.iter().map(|(_, lag)| lag).sum()).max(),
    };
    let offsets = (0..).zip(partitions).map(|(partition, PartitionInfo { start, end, records, bytes })| {
        PartitionOffsets { partition, start, end, records, bytes }
    });
    let groups = groups.into_iter().map(|group| describe_group(group, None)).collect();
    Ok(api::Topic { summary, offsets: offsets.collect(), groups, topic_id: id })
}

/// Handles the request that describes one consumer group of a topic.
async fn show_group<S: Store>(State(store): State<S>, input: Input<2, ReadQuery>) -> Result<ConsumerGroup, Problem> {
    let [topic, name] = &input.path;
    let TopicInfo { groups, id, .. } = fetch_info(&store, topic, Some(name.clone()), &input.query).await?;
    let group = groups.into_iter().find(|group| group.name == *name);
    let not_found = || Failure::new(Code::NotFound, format!("topic '{topic}' has no group '{name}'")).into();
    group.map(|group| describe_group(group, id)).ok_or_else(not_found)
}

/// Commits the offsets of a consumer group.
async fn commit<S: Store>(State(store): State<S>, input: Input<2, Empty, api::Commit>) -> Result<GroupName, Problem> {
    let Input { path: [topic, group], body, parts, .. } = input;
    let request = TopicRequest::Commit(parse_commit(&topic, &group, body));
    store.request(write_id(&parts.headers)?, request).await?;
    Ok(GroupName { topic, group })
}

async fn checkpoint<S: Store>(
    State(store): State<S>,
    input: Input<2, (), api::Checkpoint>,
) -> Result<GroupName, Problem> {
    let Input { path: [topic, group], body, .. } = input;
    let api::Checkpoint { id, commit, states, results, part, more, advance_time } = body;
    let parse_results = |api::Results { topic, records }| {
        Ok(Append { topic, records: records.into_iter().map(parse_record).collect::<Result<_, String>>()? })
    };
    let states =
        states.into_iter().map(|api::NewState { partition, previous, state }| NewState { partition, previous, state });
    let checkpoint = Checkpoint {
        id,
        commit: parse_commit(&topic, &group, commit),
        states: states.collect(),
        results: results.into_iter().map(parse_results).collect::<Result<_, String>>().map_err(Problem::invalid)?,
        part,
        more,
        advance_time,
    };
    store.request(None, TopicRequest::Checkpoint(checkpoint)).await?;
    Ok(GroupName { topic, group })
}

fn parse_commit(topic: &str, group: &str, commit: api::Commit) -> Commit {
    let convert = |api::CommitOffset { partition, offset, expect, last_seek }| CommitOffset {
        partition,
        offset,
        expect,
        last_seek,
    };
    let offsets = commit.offsets.into_iter().map(convert).collect();
    Commit { topic: topic.to_owned(), group: group.to_owned(), offsets, topic_id: commit.topic_id, seek: false }
}

/// Requests a topic's description from the store, at the consistency that the query specifies.
async fn fetch_info(
    store: &impl Store,
    topic: &str,
    group: Option<String>,
    query: &ReadQuery,
) -> Result<TopicInfo, Failure> {
    let consistency = convert::consistency(query.consistency);
    let request = TopicRequest::Show { topic: topic.to_owned(), consistency, group };
    match store.request(None, request).await? {
        TopicReply::Info(info) => Ok(info),
        _ => Err(unexpected_reply()),
    }
}

/// Converts a consumer group and its offsets to the HTTP API's type.
fn describe_group(GroupInfo { name, offsets, seeks, states }: GroupInfo, topic_id: Option<u64>) -> ConsumerGroup {
    let lag = offsets.iter().map(|(_, lag)| lag).sum();
    let offsets = (0..).zip(offsets).map(|(partition, (offset, lag))| {
        let seek = seeks.iter().find(|seek| seek.partition == partition);
        let seek = seek.map(|seek| GroupSeek { number: seek.number, offset: seek.offset });
        GroupOffset { partition, offset, lag, seek }
    });
    let convert = |SavedState { partition, id, state }| api::SavedState { partition, id, state };
    let states = states.map(|states| states.into_iter().map(convert).collect());
    ConsumerGroup { name, lag, offsets: offsets.collect(), states, topic_id }
}

/// The internal error for a store reply whose kind does not match the request.
fn unexpected_reply() -> Failure {
    Failure::unknown(Code::Internal, "unexpected reply from the topic store")
}
