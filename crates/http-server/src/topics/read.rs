//! `GET /v1/topics/T/records`: streams records as JSON lines. Each page is a separate request to the store, so a task's
//! read survives a change of its worker's owner.

use super::{Store, unexpected_reply};
use crate::follow::{Feed, ReadResult, StreamBuilder, write_line};
use crate::{Input, Problem, Reply, convert};
use longshore_api::Lines;
use longshore_api::kv::Encoding;
use longshore_api::topics::{self as api, GapReason, ReadError, ReadProgress, RecordGap, RecordLine, RecordsQuery};
use longshore_wire::Failure;
use longshore_wire::time::format_time;
use longshore_wire::topic::{Gap, Item, Page, Read, Record, Start, TopicReply, TopicRequest};
use tokio_util::sync::CancellationToken;

/// Handles the request that streams a topic's records as JSON lines.
pub(super) async fn read<S: Store>(
    store: S,
    stop: CancellationToken,
    input: Input<1, RecordsQuery>,
) -> Result<Reply<Lines<RecordLine>>, Problem> {
    let Input { path: [topic], query, parts, .. } = input;
    let store = store.for_reader(&parts.extensions);
    let request = first_request(topic, &query)?;
    let mut feed = RecordFeed { store, first_page: None, remaining: query.limit.unwrap_or(u64::MAX), query };
    // Fetch the first page now, so that an error is returned before the response headers.
    feed.first_page = Some(feed.fetch(&request).await?);
    Ok(Reply::stream(StreamBuilder::lines(&stop).keep_alive(" ").follow(feed, request)))
}

/// A feed that reads a topic's records from the store, one page at a time.
struct RecordFeed<S> {
    store: S,
    query: RecordsQuery,
    /// The page that was fetched before the response started.
    first_page: Option<Page>,
    /// Number of records until the client's `limit` is reached.
    remaining: u64,
}

impl<S: Store> RecordFeed<S> {
    /// Returns the prefetched first page, or else requests a page from the store.
    async fn fetch(&mut self, request: &Read) -> Result<Page, Failure> {
        if let Some(page) = self.first_page.take() {
            return Ok(page);
        }
        let request = Read { limit: self.remaining.try_into().unwrap_or(u32::MAX), ..request.clone() };
        match self.store.request(None, TopicRequest::Read(request)).await? {
            TopicReply::Page(page) => Ok(page),
            _ => Err(unexpected_reply()),
        }
    }
}

impl<S: Store> Feed for RecordFeed<S> {
    type Position = Read;

    async fn read(&mut self, request: &Read) -> Result<ReadResult<Read>, Failure> {
        let mut out = Vec::new();
        let Page { id, appended, items, next, caught_up, seeks, time_ms, advances, .. } =
            match self.fetch(request).await {
                Ok(page) => page,
                Err(Failure { code, message, outcome }) => {
                    let error = ReadError { code: convert::code(code), message, outcome: convert::outcome(outcome) };
                    write_line(&mut out, &RecordLine::Error { error });
                    return Ok(ReadResult::Last(out.into()));
                }
            };
        out.reserve(items.len() * 512);
        for item in items {
            self.remaining = self.remaining.saturating_sub(matches!(item, Item::Record(_)).into());
            write_line(&mut out, &describe(item));
        }
        if self.query.progress {
            let position =
                next.iter().map(|(number, offset)| format!("{number}:{offset}")).collect::<Vec<_>>().join(",");
            write_line(
                &mut out,
                &RecordLine::Progress { progress: ReadProgress { position, caught_up, topic_id: id, seeks, time_ms } },
            );
        }
        let wait = self.query.follow;
        if self.remaining == 0 || (caught_up && !wait) {
            return Ok(ReadResult::Last(out.into()));
        }
        // A read without `follow` stops at the records that existed when it started. Otherwise a fast writer could
        // keep it from ever ending.
        let until = (!wait).then(|| request.until.unwrap_or(appended));
        let topic = request.topic.clone();
        let from = Start::Position(next);
        let partitions = Vec::new();
        let advances = self.query.progress.then_some(advances);
        Ok(ReadResult::Next(
            out.into(),
            Read { topic, id: Some(id), partitions, from, until, wait, advances, ..*request },
        ))
    }
}

/// Converts a record or a gap to a line of the response.
fn describe(item: Item) -> RecordLine {
    match item {
        Item::Gap(Gap { partition, from, to, restored, damaged }) => {
            let reason = match (restored, damaged) {
                (true, _) => GapReason::Restore,
                (_, true) => GapReason::Damage,
                _ => GapReason::Retention,
            };
            RecordLine::Gap { gap: RecordGap { partition, from, to, reason } }
        }
        Item::Record(Record { partition, offset, time_ms, written_ms, node, key, value }) => {
            let (value, encoding) = Encoding::encode(value);
            let time = format_time(time_ms);
            let written = written_ms.map(format_time);
            RecordLine::Record(api::Record {
                partition,
                offset,
                time,
                time_ms,
                written,
                written_ms,
                node,
                key,
                value,
                encoding,
            })
        }
    }
}

/// Validates the query, and builds the request for the first page.
fn first_request(topic: String, query: &RecordsQuery) -> Result<Read, Problem> {
    let number = |text: &str| {
        text.trim().parse::<u32>().map_err(|_| Problem::invalid(format!("partition: '{text:.80}' is not a number")))
    };
    let listed = query.partition.iter().flat_map(|list| list.split(','));
    let partitions = listed.map(number).collect::<Result<Vec<_>, _>>()?;
    let from = query.from.as_deref().map(str::trim);
    let named =
        from.and_then(|from| from.split_once('@')).and_then(|(id, position)| Some((id.parse().ok()?, position)));
    let (id, from) = named.map_or((query.topic_id, from), |(id, position)| (Some(id), Some(position)));
    let from = match (&query.group, from) {
        (Some(_), Some(_)) => return Err(Problem::invalid("`from` and `group` are mutually exclusive")),
        (Some(group), None) => Start::Group(group.clone()),
        (None, None | Some("start")) => Start::Oldest,
        (None, Some("end")) => Start::End,
        (None, Some(text)) => {
            text.parse().ok().map(Start::Offset).or_else(|| parse_position(text)).ok_or_else(|| {
                Problem::invalid(format!(
                    "from: '{text:.80}' is not start, end, an offset, or a position such as 0:17,1:9"
                ))
            })?
        }
    };
    if let Start::Position(position) = &from
        && !partitions.is_empty()
        && (position.len() != partitions.len() || position.iter().any(|(number, _)| !partitions.contains(number)))
    {
        return Err(Problem::invalid("the parameters `from` and `partition` must name the same partitions"));
    }
    if query.limit == Some(0) {
        return Err(Problem::invalid("limit: must be at least 1"));
    }
    let consistency = convert::consistency(query.consistency);
    Ok(Read { topic, id, partitions, from, consistency, ..Read::default() })
}

/// Parses a list of `partition:offset` pairs, such as `0:17,1:9`.
fn parse_position(text: &str) -> Option<Start> {
    let pair =
        |pair: &str| pair.split_once(':').and_then(|(number, offset)| number.parse().ok().zip(offset.parse().ok()));
    text.split(',').map(pair).collect::<Option<_>>().map(Start::Position)
}
