//! `GET /v1/events/history`: streams the stored events that match a filter, and optionally follows new ones.

use crate::api::Api;
use crate::api::middleware::access::CallerToken;
use crate::api::middleware::site::Site;
use crate::api::views::read;
use crate::clock::now_ms;
use crate::consensus::Group;
use longshore_api::events::{GAP, HistoryEvent, HistoryQuery, parse_since};
use longshore_api::{Consistency, Lines};
use longshore_http::follow::{Feed, ReadResult, StreamBuilder, write_line};
use longshore_http::{Input, Problem, Reply};
use longshore_state::{CLUSTER_ACTOR, Event, RecordRef, Selector, State, check_kind, event_json, kind_matches};
use longshore_wire::time::format_time;
use longshore_wire::{Code, Failure};
use tokio::sync::{OwnedSemaphorePermit, watch};

/// Approximate number of record bytes that one read scans.
const SCAN_CHUNK_BYTES: usize = 64 * 1024;

/// Streams the events that match the query as JSON lines.
pub(super) async fn history(api: Api, input: Input<0, HistoryQuery>) -> Result<Reply<Lines<HistoryEvent>>, Problem> {
    let site: Site = input.extension();
    let CallerToken { is_admin, .. } = input.extension();
    let HistoryQuery { since, after, before, tail, kind, who, selector, follow, consistency } = input.query;
    if follow && before.is_some() {
        return Err(Problem::invalid("before: cannot be combined with follow"));
    }
    let kinds: Vec<String> =
        kind.iter().flat_map(|kinds| kinds.split(',')).map(|kind| kind.trim().to_owned()).collect();
    kinds.iter().try_for_each(|kind| check_kind(kind)).map_err(Problem::invalid)?;
    let since = since
        .map(|since| parse_since(&since))
        .transpose()
        .map_err(|reason| Problem::invalid(format!("since: {reason}")))?;
    let selector = selector.map(|text| read::parse_selector(&text)).transpose()?;
    let permit = api.event_readers.try_acquire()?;
    if consistency == Consistency::Linearizable {
        api.group.audit().queue.wait_until_committed().await;
    }
    api.read(consistency).await?;
    let changed = api.group.subscribe_applied();
    let last_id = api.group.state().last_event_id();
    if after > Some(last_id) && consistency == Consistency::Linearizable {
        return Err(Problem::invalid(format!("after: must not exceed {last_id}, the id of the newest event")));
    }
    let end = before.map_or(last_id, |before| before.saturating_sub(1).min(last_id));
    let feed = HistoryFeed {
        group: api.group.clone(),
        changed,
        filter: Filter { since, kinds, who, selector, site, is_admin },
        complete_after: after.unwrap_or(last_id),
        until: if follow { u64::MAX } else { end },
        _permit: permit,
    };
    let (feed, after) = match tail {
        None => (feed, after.unwrap_or(0)),
        Some(tail) => {
            // With a rare kind or selector this scans the whole history, so it runs on a blocking thread.
            let search = longshore_spawn::spawn_blocking(move || {
                let start = feed.start_of_tail(tail as usize, after.unwrap_or(0), end);
                (feed, start)
            });
            search.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))?
        }
    };
    Ok(Reply::stream(StreamBuilder::lines(api.lifecycle.stop_token()).keep_alive(" ").follow(feed, after)))
}

/// The source of a streaming response that reads the cluster's event history.
struct HistoryFeed {
    group: Group,
    /// Signals each time this node applies log entries.
    changed: watch::Receiver<u64>,
    filter: Filter,
    /// The reader expects every event after this id. Missing ones are reported as a gap.
    complete_after: u64,
    /// The id of the last event to send, or `u64::MAX` to follow new events.
    until: u64,
    /// Counts this reader against the limit on concurrent event readers.
    _permit: OwnedSemaphorePermit,
}

/// The conditions that an event must meet to be sent to a reader.
struct Filter {
    /// The earliest time to include. Formatted like event timestamps, which sort lexicographically.
    since: Option<String>,
    /// Patterns for the event kind. An empty list matches all kinds.
    kinds: Vec<String>,
    /// If set, only events that this caller has caused are sent.
    who: Option<String>,
    /// If set, only events about nodes that match this selector are sent.
    selector: Option<Selector>,
    /// The nodes that the caller's token is restricted to.
    site: Site,
    /// Whether the reader may see command lines.
    is_admin: bool,
}

impl HistoryFeed {
    /// Returns the position before the last `count` matching events in `(after, end]`. Searches backwards, and doubles
    /// the window at each step.
    fn start_of_tail(&self, mut count: usize, after: u64, mut end: u64) -> u64 {
        let state = self.group.state();
        let mut window = 256_u64;
        let mut start = end.max(after);
        let is_selected = |record: RecordRef<'_>| {
            let mut line = Vec::new();
            self.filter.write_if_matching(record, &state, &mut line);
            !line.is_empty()
        };
        while count > 0 && end > after {
            let from = end.saturating_sub(window).max(after);
            let records = state.topics().event_records(from).take_while(|(id, _)| *id <= end);
            let ids: Vec<u64> = records.filter(|(_, record)| is_selected(*record)).map(|(id, _)| id).collect();
            start = ids.get(ids.len().saturating_sub(count)).map_or(start, |id| id - 1);
            count = count.saturating_sub(ids.len());
            end = from;
            window = window.saturating_mul(2);
        }
        start
    }
}

impl Feed for HistoryFeed {
    /// The id of the last event that was scanned.
    type Position = u64;

    async fn read(&mut self, after: &u64) -> Result<ReadResult<u64>, Failure> {
        let state = self.group.state();
        let mut out = Vec::new();
        let mut position = *after;
        let mut bytes = 0;
        for (id, record) in state.topics().event_records(*after).take_while(|(id, _)| *id <= self.until) {
            let expected = position.max(self.complete_after) + 1;
            if id > expected {
                write_line(&mut out, &gap_event(expected, id - 1));
            }
            self.filter.write_if_matching(record, &state, &mut out);
            position = id;
            bytes += record.value.len();
            if bytes >= SCAN_CHUNK_BYTES {
                break;
            }
        }
        Ok(if position == *after { ReadResult::CaughtUp } else { ReadResult::Next(out.into(), position) })
    }

    async fn changed(&mut self) -> bool {
        self.until == u64::MAX && self.changed.changed().await.is_ok()
    }
}

impl Filter {
    /// Appends the record to `out` as a JSON line if it matches the filter.
    fn write_if_matching(&self, record: RecordRef<'_>, state: &State, out: &mut Vec<u8>) {
        let Self { since, kinds, who, selector, site, is_admin } = self;
        let is_match = |event: &Event| {
            since.as_ref().is_none_or(|since| event.time >= *since)
                && who.as_ref().is_none_or(|who| event.who == *who)
                && selector.as_ref().is_none_or(|selector| event.concerns(selector, state.nodes()))
        };
        let has_conditions = since.is_some() || who.is_some() || selector.is_some();
        let kind = record.key.unwrap_or_default();
        if !kinds.is_empty() && !kinds.iter().any(|pattern| kind_matches(pattern, kind)) {
            return;
        }
        let mut value = event_json(record);
        if !is_admin && Event::may_quote_command(kind) {
            Event::redact_record(kind, value.to_mut());
        }
        let record = RecordRef { value: &value, ..record };
        if let Some(site) = site.selector() {
            let event = Event::decode(record).and_then(|event| event.filter_for_site(site, state.nodes()));
            if let Some(event) = event
                && is_match(&event)
            {
                write_line(out, &event);
            }
        } else if !has_conditions || Event::decode(record).as_ref().is_some_and(is_match) {
            out.extend_from_slice(record.value);
            out.push(b'\n');
        }
    }
}

/// Builds the synthetic event that reports the ids `first` to `last_id` as missing.
fn gap_event(first: u64, last_id: u64) -> HistoryEvent {
    let text = format!("events {first} to {last_id} are missing: they were trimmed, or the cluster was restored");
    HistoryEvent {
        id: last_id,
        time: format_time(now_ms()),
        kind: GAP.to_owned(),
        who: CLUSTER_ACTOR.to_owned(),
        text,
        ..HistoryEvent::default()
    }
}
