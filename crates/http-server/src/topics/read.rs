//! `GET /v1/topics/T/records`: streams records as JSON lines. Each page is a separate request to the store, so a task's
//! read survives a change of its worker's owner.

use super::lines::LineWriter;
use super::{Store, unexpected_reply};
use crate::follow::{Feed, ReadResult, StreamBuilder, write_line};
use crate::{Input, Problem, Reply, convert};
use longshore_api::Lines;
use longshore_api::topics::{ReadError, ReadProgress, RecordLine, RecordsQuery};
use longshore_wire::Failure;
use longshore_wire::topic::{Item, MAX_PAGE_BYTES, MIN_PAGE_BYTES, Page, Read, Start, TopicReply, TopicRequest};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// While a reader is behind, its pages grow as long as each takes less than this to fetch and to deliver.
const FAST_PAGE_TIME: Duration = Duration::from_millis(250);

/// Handles the request that streams a topic's records as JSON lines.
pub(super) async fn read<S: Store>(
    store: S,
    stop: CancellationToken,
    input: Input<1, RecordsQuery>,
) -> Result<Reply<Lines<RecordLine>>, Problem> {
    let Input { path: [topic], query, parts, .. } = input;
    let store = store.for_reader(&parts.extensions);
    let request = first_request(topic, &query)?;
    let mut feed = RecordFeed {
        store,
        first_page: None,
        remaining: query.limit.unwrap_or(u64::MAX),
        query,
        last_page_at: Instant::now(),
    };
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
    last_page_at: Instant,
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
        let Page { id, appended, items, next, caught_up, seeks, time_ms, advances, .. } =
            match self.fetch(request).await {
                Ok(page) => page,
                Err(Failure { code, message, outcome }) => {
                    let error = ReadError { code: convert::code(code), message, outcome: convert::outcome(outcome) };
                    let mut out = Vec::new();
                    write_line(&mut out, &RecordLine::Error { error });
                    return Ok(ReadResult::Last(out.into()));
                }
            };
        let mut lines = LineWriter::for_items(&items);
        for item in items {
            self.remaining = self.remaining.saturating_sub(matches!(item, Item::Record(_)).into());
            lines.write(item);
        }
        let mut out = lines.finish();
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
        let is_fast = std::mem::replace(&mut self.last_page_at, Instant::now()).elapsed() < FAST_PAGE_TIME;
        let page_bytes = if is_fast && !caught_up { request.page_bytes * 2 } else { request.page_bytes / 2 };
        let page_bytes = page_bytes.clamp(MIN_PAGE_BYTES, MAX_PAGE_BYTES);
        Ok(ReadResult::Next(
            out.into(),
            Read { topic, id: Some(id), partitions, from, until, wait, advances, page_bytes, ..*request },
        ))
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
