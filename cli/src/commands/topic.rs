//! `longshore topic`: manages topics and consumer groups, and reads and appends records.

mod append;

use crate::args::topic::{Commit, Read, Topic};
use crate::common::Remote;
use crate::common::advise_local;
use crate::error::CliError;
use crate::output::warn;
use crate::output::{self, Format, Table};
use longshore_api::Consent;
use longshore_api::topics::{
    self, CommitOffset, GapReason, GroupOwner, NewTopic, RecordGap, RecordLine, RecordsQuery, Retention, TopicQuota,
    TopicSummary, TopicsQuery,
};

/// Runs a `longshore topic` subcommand.
pub(crate) async fn topic(remote: &Remote, command: Topic) -> anyhow::Result<()> {
    let api = &remote.api;
    match command {
        Topic::Create { topic, partitions, keep } => {
            let response = api.call(topics::CREATE, [&topic]).body(&NewTopic { partitions, keep }).await?;
            remote.print(&response, |_| output::line(&format!("topic '{topic}' is ready")))
        }
        Topic::List { read_options: reading } => {
            let query = TopicsQuery { consistency: reading.into(), ..TopicsQuery::default() };
            let list = remote.fetch(api.call(topics::LIST, []).query(&query), reading).await?;
            remote.print(&list, |list| print_list(list))
        }
        Topic::Show { topic, read_options: reading } => {
            let topic = remote.fetch(api.call(topics::SHOW, [&topic]).query(&reading.into()), reading).await?;
            remote.print(&topic, |topic| print_topic(remote, topic))
        }
        Topic::Update { topic, keep, purge } => update(&remote.consenting(Consent::Purge, purge), topic, keep).await,
        Topic::Delete { topic } => {
            let response = api.call(topics::DELETE, [&topic]).await?;
            remote.print(&response, |_| output::line(&format!("deleted topic '{topic}'")))
        }
        Topic::Append(args) => append::append(remote, args).await,
        Topic::Read(args) => read(remote, args).await,
        Topic::Commit(args) => commit(remote, args).await,
        Topic::Assign { topic, group, app } => {
            let response =
                api.call(topics::ASSIGN_GROUP, [&topic, &group]).body(&GroupOwner { app: app.clone() }).await?;
            remote.print(&response, |_| output::line(&format!("group '{group}' now belongs to app '{app}'")))
        }
        Topic::DeleteGroup { topic, group } => {
            let response = api.call(topics::DELETE_GROUP, [&topic, &group]).await?;
            remote.print(&response, |_| output::line(&format!("deleted group '{group}' of topic '{topic}'")))
        }
        Topic::Quota { size } => {
            let usage = match size {
                Some(bytes) => api.call(topics::SET_QUOTA, []).body(&TopicQuota { bytes }).await?,
                None => api.call(topics::QUOTA, []).await?,
            };
            warn(usage.warning.as_deref());
            let text =
                format!("topics use {} of {}", output::format_size(usage.bytes), output::format_size(usage.quota));
            remote.print(&usage, |_| output::line(&text))
        }
    }
}

/// Sets a topic's retention to `keep`, and reports how many records were dropped.
async fn update(remote: &Remote, topic: String, keep: String) -> anyhow::Result<()> {
    // Count the offsets that have no record. Concurrent appends do not change that number.
    let dropped_offsets =
        |topic: &topics::Topic| topic.offsets.iter().map(|part| u128::from(part.end - part.records)).sum::<u128>();
    let before = remote.api.call(topics::SHOW, [&topic]).await?;
    let response = remote.api.call(topics::SET_RETENTION, [&topic]).body(&Retention { keep, dry_run: false }).await?;
    remote.print(&response, |_| output::line(&format!("changed the retention of topic '{topic}'")))?;
    output::message(&match remote.api.call(topics::SHOW, [&topic]).await {
        // The leader applies age-based retention asynchronously, so the count is not known yet.
        Ok(after) if longshore_input::parse_duration(&after.summary.keep).is_ok() => {
            format!(
                "the topic has {} records; those older than {} are being dropped",
                before.summary.records, after.summary.keep
            )
        }
        Ok(after) => {
            format!(
                "records dropped: {}, retained: {}",
                dropped_offsets(&after).saturating_sub(dropped_offsets(&before)),
                after.summary.records
            )
        }
        Err(error) => format!("cannot determine how many records were dropped: {error}"),
    });
    Ok(())
}

fn print_list(list: &[TopicSummary]) -> anyhow::Result<()> {
    let mut table = Table::new(&["NAME", "PARTITIONS", "KEEP", "RECORDS", "SIZE"], false);
    for TopicSummary { name, partitions, keep, records, bytes, .. } in list {
        table.add_row(vec![
            name.clone(),
            partitions.to_string(),
            keep.clone(),
            records.to_string(),
            output::format_size(*bytes),
        ]);
    }
    table.print()
}

fn print_topic(remote: &Remote, topic: &topics::Topic) -> anyhow::Result<()> {
    print_list(std::slice::from_ref(&topic.summary))?;
    let mut partitions = Table::new(&["PARTITION", "START", "END", "RECORDS", "SIZE"], false);
    for part in &topic.offsets {
        let numbers = [part.partition.into(), part.start, part.end, part.records];
        partitions.add_row(numbers.iter().map(u64::to_string).chain([output::format_size(part.bytes)]).collect());
    }
    output::line("")?;
    partitions.print()?;
    if topic.groups.is_empty() {
        return Ok(());
    }
    let mut groups = Table::new(&["GROUP", "LAG", "(OFFSETS)"], remote.wide() || topic.offsets.len() <= 8);
    for group in &topic.groups {
        let offsets: Vec<_> = group.offsets.iter().map(|part| format!("{}:{}", part.partition, part.offset)).collect();
        groups.add_row(vec![group.name.clone(), group.lag.to_string(), offsets.join(",")]);
    }
    output::line("")?;
    groups.print()
}

/// Runs `longshore topic read`: prints a topic's records, and with `--follow` streams new ones.
async fn read(remote: &Remote, args: Read) -> anyhow::Result<()> {
    let Read { topic, partition, from, group, limit, follow, read_options: reading } = args;
    if let Some(group) = &group {
        let response = remote.api.call(topics::SHOW, [&topic]).query(&reading.into()).await;
        if !response.map_err(|error| advise_local(error.into()))?.groups.iter().any(|existing| existing.name == *group)
        {
            let group = output::sanitize(group);
            output::message(&format!(
                "warning: topic '{topic}' has no group '{group}'; reading from the oldest record"
            ));
        }
    }
    let consistency = reading.into();
    let query = RecordsQuery { partition, from, group, limit, follow, consistency, ..RecordsQuery::default() };
    let mut reader = remote.api.read_topic(&topic, query);
    let mut next = remote.fetch(reader.next_page(), reading).await?;
    while let Some(page) = next {
        if remote.format == Format::Json { output::json_lines(&page) } else { print_values(&page) }?;
        if output::is_closed() {
            break;
        }
        next = reader.next_page().await.map_err(|error| advise_local(error.into()))?;
    }
    Ok(())
}

fn print_values(page: &[RecordLine]) -> anyhow::Result<()> {
    let mut out = Vec::new();
    for line in page {
        match line {
            RecordLine::Record(record) => {
                out.extend_from_slice(&record.bytes()?);
                out.push(b'\n');
            }
            RecordLine::Gap { gap } => {
                output::raw(&std::mem::take(&mut out))?;
                output::message(&describe_gap(gap));
            }
            RecordLine::Progress { .. } | RecordLine::Error { .. } => {}
        }
    }
    output::raw(&out)
}

fn describe_gap(RecordGap { partition, from, to, reason }: &RecordGap) -> String {
    let cause = match reason {
        GapReason::Retention => "were dropped by retention",
        GapReason::Restore => "were skipped by a restore; records written after the snapshot are lost",
        GapReason::Damage => "are lost, because their file is damaged or missing on every control node",
        GapReason::Other => "are missing",
    };
    format!("gap in partition {partition}: offsets {from} to {} {cause}", to.saturating_sub(1))
}

/// Runs `longshore topic commit`: sets a consumer group's offset in one or all partitions.
async fn commit(remote: &Remote, Commit { topic, group, offset, partition }: Commit) -> anyhow::Result<()> {
    let topics::Topic { offsets: mut partitions, topic_id, .. } = remote.api.call(topics::SHOW, [&topic]).await?;
    partitions.retain(|part| partition.is_none_or(|selected| selected == part.partition));
    if let (Some(partition), []) = (partition, partitions.as_slice()) {
        return Err(CliError::usage(format!("topic '{topic}' has no partition {partition}")).into());
    }
    let resolve = |part: &topics::PartitionOffsets| {
        let offset = match (offset.as_str(), offset.parse()) {
            ("start", _) => part.start,
            ("end", _) => part.end,
            (_, Ok(offset)) if partitions.len() == 1 => offset,
            (_, Ok(_)) => {
                return Err(CliError::usage("a numeric offset applies to one partition; specify it with --partition"));
            }
            (_, Err(_)) => return Err(CliError::usage(format!("'{offset}' is not an offset, `start` or `end`"))),
        };
        Ok(CommitOffset { partition: part.partition, offset, ..CommitOffset::default() })
    };
    let offsets = partitions.iter().map(resolve).collect::<Result<_, _>>()?;
    let response =
        remote.api.call(topics::COMMIT, [&topic, &group]).body(&topics::Commit { offsets, topic_id }).await?;
    if let Ok(stored) = remote.api.call(topics::SHOW_GROUP, [&topic, &group]).without_retries().await
        && stored.offsets.iter().all(|offset| offset.seek.is_none())
    {
        warn(Some(
            "below feature level 9 a running flow ignores and overwrites these offsets; stop the flow before you set them",
        ));
    }
    remote.print(&response, |_| output::line(&format!("set the offsets of group '{group}'")))
}
