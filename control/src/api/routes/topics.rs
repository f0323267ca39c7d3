//! `/v1/topics`: topic administration. The routes for records and offsets are in `longshore_http`.

use crate::api::views::capacity;
use crate::api::{Api, Routes};
use crate::clock::now_ms;
use longshore_api::topics::{
    self, GroupName, GroupOwner, NewTopic, Retention, TopicName, TopicQuota, TopicSummary, TopicUsage, TopicsQuery,
};
use longshore_api::{Consent, Consistency, Danger, Empty, Json, ReadQuery};
use longshore_http::topics::{format_retention, parse_retention};
use longshore_http::{Input, Problem, Reply, paginate};
use longshore_state::{Command, Topic, TopicCommand};
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::time::timeout;

/// How long a change of the retention waits for its effect.
const TRIM_TIMEOUT: Duration = Duration::from_secs(5);
/// A shorter age needs consent if it drops a record within this time. Until later, an operator can still undo it.
const RETENTION_NOTICE_MS: u64 = 24 * 3600 * 1000;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(topics::LIST, list)
        .add(topics::CREATE, create)
        .add(topics::DELETE, delete)
        .add(topics::SET_RETENTION, set_retention)
        .add(topics::ASSIGN_GROUP, assign_group)
        .add(topics::DELETE_GROUP, delete_group)
        .add(topics::QUOTA, quota)
        .add(topics::SET_QUOTA, set_quota)
}

async fn list(api: Api, Input { query, .. }: Input<0, TopicsQuery>) -> Result<Reply<Json<Vec<TopicSummary>>>, Problem> {
    let state = api.read(query.consistency).await?;
    let describe = |topic: &Topic| TopicSummary {
        name: topic.name().to_owned(),
        partitions: topic.partitions(),
        keep: format_retention(topic.name(), topic.retention()),
        records: topic.records(),
        bytes: topic.bytes(),
        lag: topic.info().groups.iter().map(|group| group.offsets.iter().map(|(_, lag)| lag).sum()).max(),
    };
    paginate(state.topics().iter(), (query.limit, query.after), |topic| topic.name().to_owned(), describe)
}

async fn create(api: Api, Input { path: [name], body, .. }: Input<1, Empty, NewTopic>) -> Result<TopicName, Problem> {
    let keep = body.keep.as_deref().map(parse_retention).transpose()?;
    commit(&api, TopicCommand::Create { topic: name.clone(), partitions: body.partitions, keep }).await?;
    Ok(TopicName { name })
}

async fn delete(api: Api, Input { path: [name], .. }: Input<1, Empty>) -> Result<TopicName, Problem> {
    commit(&api, TopicCommand::Delete { topic: name.clone() }).await?;
    Ok(TopicName { name })
}

async fn set_retention(api: Api, input: Input<1, (), Retention>) -> Result<TopicName, Problem> {
    let consents = input.consents();
    let [name] = input.path;
    let keep = parse_retention(&input.body.keep)?;
    let state = api.read(Consistency::Linearizable).await?;
    let topic = state.topics().find(&name)?;
    if topic.would_drop_records(keep, now_ms() + RETENTION_NOTICE_MS) {
        let (old, new) = (format_retention(&name, topic.retention()), format_retention(&name, keep));
        let text = format!(
            "topic '{name}' would drop records (it has {}) if keep changed from {old} to {new}",
            topic.records()
        );
        consents.check([Danger::new(Consent::Purge, text)])?;
    }
    if input.body.dry_run {
        crate::consensus::audit::mark_audited();
    } else {
        commit(&api, TopicCommand::SetRetention { topic: name.clone(), keep }).await?;
        // The leader drops the records in files a moment later, and the caller's next read should not find them.
        let is_trimmed = |_: &u64| api.group.state().topics().get(&name).is_none_or(|topic| !topic.needs_trim(0));
        let _ = timeout(TRIM_TIMEOUT, api.group.subscribe_applied().wait_for(is_trimmed)).await;
    }
    Ok(TopicName { name })
}

async fn assign_group(api: Api, input: Input<2, (), GroupOwner>) -> Result<GroupName, Problem> {
    let Input { path: [topic, group], body: GroupOwner { app }, .. } = input;
    if api.read(Consistency::Linearizable).await?.flows().apps().get(&app).is_none() {
        return Err(Failure::new(Code::NotFound, format!("there is no app '{app}'; see `longshore app list`")).into());
    }
    commit(&api, TopicCommand::AssignGroup { topic: topic.clone(), group: group.clone(), app }).await?;
    Ok(GroupName { topic, group })
}

async fn delete_group(api: Api, Input { path: [topic, group], .. }: Input<2>) -> Result<GroupName, Problem> {
    commit(&api, TopicCommand::DeleteGroup { topic: topic.clone(), group: group.clone() }).await?;
    Ok(GroupName { topic, group })
}

/// Returns the total size of all topics and their quota.
async fn quota(api: Api, input: Input<0, ReadQuery>) -> Result<TopicUsage, Problem> {
    let (_, quota) = api.read(input.query.consistency).await?.topics().usage();
    Ok(describe_usage(&api, quota).await)
}

async fn set_quota(api: Api, Input { body, .. }: Input<0, (), TopicQuota>) -> Result<TopicUsage, Problem> {
    commit(&api, TopicCommand::SetQuota { bytes: Some(body.bytes) }).await?;
    Ok(describe_usage(&api, body.bytes).await)
}

async fn describe_usage(api: &Api, quota: u64) -> TopicUsage {
    let (bytes, _) = api.group.state().topics().usage();
    let (key_bytes, _) = api.group.state().kv_usage();
    TopicUsage { bytes, quota, warning: capacity::check_quotas(api, key_bytes, quota).await }
}

/// Commits a topic command through Raft.
async fn commit(api: &Api, command: TopicCommand) -> Result<(), Problem> {
    api.group.propose_one(Command::Topic(command)).await?;
    Ok(())
}
