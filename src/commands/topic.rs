//! `longshore topic`: manages topics and consumer groups, and reads and appends records.

mod append;

use super::{Remote, advise_local};
use crate::args::topic::{Commit, Read, Topic};
use crate::error::Failed;
use crate::output::{self, Format, Table};
use longshore_api::topics::{
    self, CommitOffset, GapReason, NewTopic, RecordGap, RecordLine, RecordsQuery, Retention, TopicQuota, TopicSummary,
    TopicsQuery,
};

pub(crate) async fn topic(remote: &Remote, command: Topic) -> anyhow::Result<()> {
    let api = &remote.api;
    match command {
        Topic::Create { topic, partitions, keep } => {
            let done = api.call(topics::CREATE, [&topic]).body(&NewTopic { partitions, keep }).await?;
            remote.print(&done, |_| output::line(&format!("topic '{topic}' is ready")))
        }
        Topic::List { reading } => {
            let query = TopicsQuery { consistency: reading.into(), ..TopicsQuery::default() };
            let list = remote.fetch(api.call(topics::LIST, []).query(&query), reading).await?;
            remote.print(&list, |list| print_list(list))
        }
        Topic::Show { topic, reading } => {
            let topic = remote.fetch(api.call(topics::SHOW, [&topic]).query(&reading.into()), reading).await?;
            remote.print(&topic, |topic| print_topic(remote, topic))
        }
        Topic::Update { topic, keep } => update(remote, topic, keep).await,
        Topic::Delete { topic } => {
            let done = api.call(topics::DELETE, [&topic]).await?;
            remote.print(&done, |_| output::line(&format!("deleted topic '{topic}'")))
        }
        Topic::Append(args) => append::append(remote, args).await,
        Topic::Read(args) => read(remote, args).await,
        Topic::Commit(args) => commit(remote, args).await,
        Topic::DeleteGroup { topic, group } => {
            let done = api.call(topics::DELETE_GROUP, [&topic, &group]).await?;
            remote.print(&done, |_| output::line(&format!("deleted group '{group}' of topic '{topic}'")))
        }
        Topic::Quota { size } => {
            let usage = match size {
                Some(bytes) => api.call(topics::SET_QUOTA, []).body(&TopicQuota { bytes }).await?,
                None => api.call(topics::QUOTA, []).await?,
            };
            let text = format!("topics use {} of {}", output::size(usage.bytes), output::size(usage.quota));
            remote.print(&usage, |_| output::line(&text))
        }
    }
}

async fn update(remote: &Remote, topic: String, keep: String) -> anyhow::Result<()> {
    // Count the offsets that have no record. Concurrent appends do not change that number.
    let gone =
        |topic: &topics::Topic| topic.offsets.iter().map(|each| u128::from(each.end - each.records)).sum::<u128>();
    let before = remote.api.call(topics::SHOW, [&topic]).await?;
    let done = remote.api.call(topics::SET_RETENTION, [&topic]).body(&Retention { keep }).await?;
    remote.print(&done, |_| output::line(&format!("changed the retention of topic '{topic}'")))?;
    output::say(&match remote.api.call(topics::SHOW, [&topic]).await {
        // The leader applies age-based retention asynchronously, so the count is not known yet.
        Ok(after) if humantime::parse_duration(&after.summary.keep).is_ok() => {
            format!(
                "of its {} records, those older than {} are being dropped",
                before.summary.records, after.summary.keep
            )
        }
        Ok(after) => {
            format!(
                "records dropped: {}, retained: {}",
                gone(&after).saturating_sub(gone(&before)),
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
        table.row(vec![name.clone(), partitions.to_string(), keep.clone(), records.to_string(), output::size(*bytes)]);
    }
    table.print()
}

fn print_topic(remote: &Remote, topic: &topics::Topic) -> anyhow::Result<()> {
    print_list(std::slice::from_ref(&topic.summary))?;
    let mut partitions = Table::new(&["PARTITION", "START", "END", "RECORDS", "SIZE"], false);
    for each in &topic.offsets {
        let numbers = [each.partition.into(), each.start, each.end, each.records];
        partitions.row(numbers.iter().map(u64::to_string).chain([output::size(each.bytes)]).collect());
    }
    output::line("")?;
    partitions.print()?;
    if topic.groups.is_empty() {
        return Ok(());
    }
    let mut groups = Table::new(&["GROUP", "LAG", "(OFFSETS)"], remote.wide() || topic.offsets.len() <= 8);
    for group in &topic.groups {
        let offsets: Vec<_> = group.offsets.iter().map(|each| format!("{}:{}", each.partition, each.offset)).collect();
        groups.row(vec![group.name.clone(), group.lag.to_string(), offsets.join(",")]);
    }
    output::line("")?;
    groups.print()
}

async fn read(remote: &Remote, args: Read) -> anyhow::Result<()> {
    let Read { topic, partition, from, group, limit, follow, reading } = args;
    if let Some(group) = &group {
        let shown = remote.api.call(topics::SHOW, [&topic]).query(&reading.into()).await;
        if !shown.map_err(|error| advise_local(error.into()))?.groups.iter().any(|known| known.name == *group) {
            let group = output::plain(group);
            output::say(&format!("warning: topic '{topic}' has no group '{group}'; reading from the oldest record"));
        }
    }
    let consistency = reading.into();
    let query = RecordsQuery { partition, from, group, limit, follow, consistency, ..RecordsQuery::default() };
    let mut reader = remote.api.read_topic(&topic, query);
    let mut next = remote.fetch(reader.next_page(), reading).await?;
    while let Some(page) = next {
        let mut out = Vec::new();
        for line in &page {
            match line {
                _ if remote.format == Format::Json => output::json_line(line)?,
                RecordLine::Record(record) => out.extend(record.bytes()?.iter().chain(b"\n")),
                RecordLine::Gap { gap } => {
                    output::raw(&std::mem::take(&mut out))?;
                    output::say(&describe_gap(gap));
                }
                RecordLine::Progress { .. } | RecordLine::Error { .. } => {}
            }
        }
        output::raw(&out)?;
        if output::is_closed() {
            break;
        }
        next = reader.next_page().await.map_err(|error| advise_local(error.into()))?;
    }
    Ok(())
}

fn describe_gap(RecordGap { partition, from, to, reason }: &RecordGap) -> String {
    let why = match reason {
        GapReason::Retention => "were dropped by retention",
        GapReason::Restore => "were skipped by a restore; records from after its snapshot are lost",
        GapReason::Other => "are missing",
    };
    format!("gap in partition {partition}: offsets {from} to {} {why}", to.saturating_sub(1))
}

async fn commit(remote: &Remote, Commit { topic, group, offset, partition }: Commit) -> anyhow::Result<()> {
    let mut partitions = remote.api.call(topics::SHOW, [&topic]).await?.offsets;
    partitions.retain(|each| partition.is_none_or(|wanted| wanted == each.partition));
    if let (Some(partition), []) = (partition, partitions.as_slice()) {
        return Err(Failed::usage(format!("topic '{topic}' has no partition {partition}")).into());
    }
    let resolve = |each: &topics::PartitionOffsets| {
        let offset = match (offset.as_str(), offset.parse()) {
            ("start", _) => each.start,
            ("end", _) => each.end,
            (_, Ok(offset)) if partitions.len() == 1 => offset,
            (_, Ok(_)) => return Err(Failed::usage("an offset belongs to one partition; name it with --partition")),
            (_, Err(_)) => return Err(Failed::usage(format!("'{offset}' is not an offset, `start` or `end`"))),
        };
        Ok(CommitOffset { partition: each.partition, offset, expect: None })
    };
    let offsets = partitions.iter().map(resolve).collect::<Result<_, _>>()?;
    let done = remote.api.call(topics::COMMIT, [&topic, &group]).body(&topics::Commit { offsets }).await?;
    remote.print(&done, |_| output::line(&format!("set the offsets of group '{group}'")))
}
