//! Streams the cluster's membership as server-sent events, for the API and for tasks: a snapshot, then every change.

mod describe;
mod site;

use crate::consensus::Group;
use crate::consensus::machine::{Cursor, Gap};
use bytes::Bytes;
use longshore_api::events::MembershipEvent;
use longshore_http::follow::{Feed, ReadResult, write_event};
use longshore_state::Selector;
use longshore_wire::events::{MEMBERS_POLL_TIMEOUT, MembersPage, MembersRequest};
use longshore_wire::{Code, Failure};
use site::SiteMembers;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

/// A reader that stops reading pins at most one chunk of this many events in this node's memory.
const MAX_EVENTS_PER_CHUNK: usize = 256;

/// The membership stream of one reader.
pub(crate) struct MembershipFeed {
    group: Group,
    /// `None` if the reader does not follow: the stream then ends at the last known event.
    changed: Option<watch::Receiver<()>>,
    /// The nodes that the reader may see, if its token is limited by a label selector; `None` if it may see all nodes.
    site: Option<SiteMembers>,
    _permit: OwnedSemaphorePermit,
}

impl MembershipFeed {
    pub(crate) fn new(group: &Group, follow: bool, permit: OwnedSemaphorePermit) -> Self {
        Self { group: group.clone(), changed: follow.then(|| group.events().changed()), site: None, _permit: permit }
    }

    /// Limits the stream to the nodes that a token's selector matches.
    pub(crate) fn with_selector(self, selector: Option<&Selector>) -> Self {
        Self { site: selector.cloned().map(SiteMembers::new), ..self }
    }

    /// Returns the first event of a stream, `resumed` or `snapshot`, and the position after it.
    pub(crate) async fn start(&mut self, after: Option<&str>) -> Result<(Bytes, Cursor), Failure> {
        let after = self.resolve_cursor(after).await?;
        self.refresh_site();
        let after = match after {
            // A site always starts with a snapshot, because it may have gained or lost nodes since that id.
            Some(after) if self.site.is_none() => after,
            _ => return Ok(self.snapshot("start")),
        };
        Ok(match self.group.events().events_after(after, 0) {
            Ok(_) => (encode([(after, MembershipEvent::Resumed { after: after.to_string() })]), after),
            Err(gap) => self.snapshot(snapshot_reason(gap)),
        })
    }

    /// Returns the next page of a task's stream. The worker stores the position, so the stream survives a change of
    /// owner.
    pub(crate) async fn page(mut self, request: MembersRequest) -> Result<MembersPage, Failure> {
        let after = request.after.as_deref();
        let resume_id = if request.start { None } else { after };
        let step = match self.resolve_cursor(resume_id).await? {
            None => self.start(after).await.map(|(events, next)| ReadResult::Next(events, next))?,
            Some(after) => {
                if self.group.events().events_after(after, 1).is_ok_and(|events| events.is_empty()) {
                    let _ = timeout(MEMBERS_POLL_TIMEOUT, self.changed()).await;
                }
                self.read(&after).await?
            }
        };
        Ok(match step {
            ReadResult::Next(events, next) => MembersPage { events: events.into(), next: Some(next.to_string()) },
            ReadResult::Last(events) => MembersPage { events: events.into(), next: None },
            ReadResult::CaughtUp => {
                let next = if request.follow { request.after } else { None };
                MembersPage { events: Vec::new(), next }
            }
        })
    }

    /// Parses an event id. If the id is ahead of this node, because the reader comes from another one, this waits for a
    /// read index to catch up.
    async fn resolve_cursor(&self, id: Option<&str>) -> Result<Option<Cursor>, Failure> {
        let Some(id) = id.filter(|id| !id.is_empty()) else { return Ok(None) };
        let cursor = id.parse().map_err(|error| Failure::new(Code::Invalid, format!("Last-Event-ID: {error}")))?;
        if self.group.events().events_after(cursor, 0) == Err(Gap::Ahead)
            && let Err(failure) = self.group.read_index().await
        {
            tracing::debug!(%failure, "cannot determine whether an event id is ahead of this node or from another cluster");
        }
        Ok(Some(cursor))
    }

    /// Encodes a `snapshot` event with the current membership. Returns it with the cursor after it.
    fn snapshot(&self, reason: &str) -> (Bytes, Cursor) {
        let membership = self.group.events().membership();
        (self.encode_visible([(membership.cursor(), describe::snapshot(&membership, reason))]), membership.cursor())
    }

    /// Recomputes which nodes match the selector of the reader's token, and returns whether that set has changed.
    fn refresh_site(&mut self) -> bool {
        self.site.as_mut().is_some_and(|site| site.update(&self.group.state()))
    }

    /// Encodes the events that the reader's token may see, as server-sent events.
    fn encode_visible(&self, events: impl IntoIterator<Item = (Cursor, MembershipEvent)>) -> Bytes {
        let Some(site) = &self.site else { return encode(events) };
        encode(events.into_iter().filter_map(|(id, event)| Some((id, site.filter(event)?))))
    }

    /// Counts and logs a reader that has fallen behind the event history, and returns the final event that ends its
    /// stream.
    fn disconnect_slow_reader(&self, after: Cursor) -> Bytes {
        self.group.slow_reader_counter("events").inc();
        tracing::warn!(last = %after, "disconnecting a slow event reader");
        let detail = "the reader is too slow, and the events after its last event id have been evicted; reconnect to get a new snapshot";
        encode([(after, MembershipEvent::CutOff { after: after.to_string(), detail: detail.to_owned() })])
    }
}

impl Feed for MembershipFeed {
    type Position = Cursor;

    async fn read(&mut self, after: &Cursor) -> Result<ReadResult<Cursor>, Failure> {
        if self.refresh_site() {
            let (snapshot, cursor) = self.snapshot("the set of nodes that match the token's selector has changed");
            return Ok(ReadResult::Next(snapshot, cursor));
        }
        Ok(match self.group.events().events_after(*after, MAX_EVENTS_PER_CHUNK).as_deref() {
            Ok([]) => ReadResult::CaughtUp,
            Ok(events @ [.., last]) => ReadResult::Next(
                self.encode_visible(events.iter().map(|event| (event.id, describe::change(&event.kind)))),
                last.id,
            ),
            Err(Gap::Evicted) => ReadResult::Last(self.disconnect_slow_reader(*after)),
            Err(gap) => {
                let (snapshot, cursor) = self.snapshot(snapshot_reason(*gap));
                ReadResult::Next(snapshot, cursor)
            }
        })
    }

    async fn changed(&mut self) -> bool {
        let Some(changed) = &mut self.changed else { return false };
        match self.site {
            None => changed.changed().await.is_ok(),
            Some(_) => timeout(site::LABEL_POLL_INTERVAL, changed.changed()).await.unwrap_or(Ok(())).is_ok(),
        }
    }
}

fn encode(events: impl IntoIterator<Item = (Cursor, MembershipEvent)>) -> Bytes {
    let mut out = Vec::new();
    for (id, data) in events {
        write_event(&mut out, data.name(), id, &data);
    }
    out.into()
}

/// Explains to a reader why it gets a full membership snapshot instead of the events that it requested.
const fn snapshot_reason(gap: Gap) -> &'static str {
    match gap {
        Gap::Evicted => "the events after the requested event id have been evicted",
        Gap::NeverSeen => {
            "this node does not have the events after the requested event id: it has since restarted or installed a snapshot"
        }
        Gap::Ahead => "this node has not reached the requested event id yet, or the id is from another cluster",
    }
}
