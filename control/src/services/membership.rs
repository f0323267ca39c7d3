//! The membership as server-sent events, for the API and for tasks: a snapshot, then every change.

mod describe;
mod site;

use crate::consensus::Group;
use crate::consensus::machine::{Cursor, Gap};
use bytes::Bytes;
use longshore_api::events::MembershipEvent;
use longshore_http::follow::{Feed, Step, event};
use longshore_state::Selector;
use longshore_wire::events::{MEMBERS_WAIT, MembersPage, MembersRequest};
use longshore_wire::{Code, Failure};
use site::SiteMembers;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

/// Events in one chunk. A reader that does not read makes this node hold one chunk.
const CHUNK: usize = 256;

/// One reader of the membership.
pub(crate) struct MembershipFeed {
    group: Group,
    /// `None` ends the stream at the last known event.
    changed: Option<watch::Receiver<()>>,
    /// Set for a token with a selector.
    site: Option<SiteMembers>,
    _permit: OwnedSemaphorePermit,
}

impl MembershipFeed {
    pub(crate) fn new(group: &Group, follow: bool, permit: OwnedSemaphorePermit) -> Self {
        Self { group: group.clone(), changed: follow.then(|| group.events().changed()), site: None, _permit: permit }
    }

    /// Limits the stream to the nodes that a token's selector matches.
    pub(crate) fn of_site(self, selector: Option<&Selector>) -> Self {
        Self { site: selector.cloned().map(SiteMembers::new), ..self }
    }

    /// The first event of a stream, `resumed` or `snapshot`, and the position after it.
    pub(crate) async fn start(&mut self, after: Option<&str>) -> Result<(Bytes, Cursor), Failure> {
        let after = self.position(after).await?;
        self.site_has_changed();
        // A site may have gained or lost nodes since that id.
        let Some(after) = after.filter(|_| self.site.is_none()) else { return Ok(self.snapshot("start")) };
        Ok(match self.group.events().after(after, 0) {
            Ok(_) => (encode([(after, MembershipEvent::Resumed { after: after.to_string() })]), after),
            Err(gap) => self.snapshot(reason(gap)),
        })
    }

    /// One step of a task's stream. The worker keeps the position, so that the stream outlasts a change of its owner.
    pub(crate) async fn page(mut self, request: MembersRequest) -> Result<MembersPage, Failure> {
        let after = request.after.as_deref();
        let step = match self.position(after.filter(|_| !request.start)).await? {
            None => self.start(after).await.map(|(events, next)| Step::Next(events, next))?,
            Some(after) => {
                if self.group.events().after(after, 1).is_ok_and(|events| events.is_empty()) {
                    let _ = timeout(MEMBERS_WAIT, self.changed()).await;
                }
                self.read(&after).await?
            }
        };
        Ok(match step {
            Step::Next(events, next) => MembersPage { events: events.into(), next: Some(next.to_string()) },
            Step::Last(events) => MembersPage { events: events.into(), next: None },
            Step::CaughtUp => MembersPage { events: Vec::new(), next: request.after.filter(|_| request.follow) },
        })
    }

    /// Parses an id. A reader that comes from another node may know more than this one has applied, so this catches up.
    async fn position(&self, id: Option<&str>) -> Result<Option<Cursor>, Failure> {
        let Some(id) = id.filter(|id| !id.is_empty()) else { return Ok(None) };
        let cursor = id.parse().map_err(|error| Failure::new(Code::Invalid, format!("Last-Event-ID: {error}")))?;
        if self.group.events().after(cursor, 0) == Err(Gap::Ahead)
            && let Err(failure) = self.group.read_index().await
        {
            tracing::debug!(%failure, "cannot find out whether an event's id is newer, or of another cluster");
        }
        Ok(Some(cursor))
    }

    fn snapshot(&self, reason: &str) -> (Bytes, Cursor) {
        let membership = self.group.events().membership();
        (self.visible([(membership.cursor(), describe::snapshot(&membership, reason))]), membership.cursor())
    }

    fn site_has_changed(&mut self) -> bool {
        self.site.as_mut().is_some_and(|site| site.update(&self.group.state()))
    }

    fn visible(&self, events: impl IntoIterator<Item = (Cursor, MembershipEvent)>) -> Bytes {
        let Some(site) = &self.site else { return encode(events) };
        encode(events.into_iter().filter_map(|(id, event)| Some((id, site.filter(event)?))))
    }

    fn cut_off(&self, after: Cursor) -> Bytes {
        self.group.cut_off_readers("events").inc();
        tracing::warn!(last = %after, "disconnecting a reader of events that is too slow");
        let detail =
            "you read too slowly, and the events after this id are forgotten; connect again for a new snapshot";
        encode([(after, MembershipEvent::CutOff { after: after.to_string(), detail: detail.to_owned() })])
    }
}

impl Feed for MembershipFeed {
    type Position = Cursor;

    async fn read(&mut self, after: &Cursor) -> Result<Step<Cursor>, Failure> {
        if self.site_has_changed() {
            let (snapshot, cursor) = self.snapshot("other nodes match the token's selector now");
            return Ok(Step::Next(snapshot, cursor));
        }
        Ok(match self.group.events().after(*after, CHUNK).as_deref() {
            Ok([]) => Step::CaughtUp,
            Ok(events @ [.., last]) => {
                Step::Next(self.visible(events.iter().map(|event| (event.at, describe::change(&event.kind)))), last.at)
            }
            Err(Gap::Forgotten) => Step::Last(self.cut_off(*after)),
            Err(gap) => {
                let (snapshot, cursor) = self.snapshot(reason(*gap));
                Step::Next(snapshot, cursor)
            }
        })
    }

    async fn changed(&mut self) -> bool {
        let Some(changed) = &mut self.changed else { return false };
        match self.site {
            None => changed.changed().await.is_ok(),
            Some(_) => timeout(site::CHECK, changed.changed()).await.unwrap_or(Ok(())).is_ok(),
        }
    }
}

fn encode(events: impl IntoIterator<Item = (Cursor, MembershipEvent)>) -> Bytes {
    let mut out = Vec::new();
    events.into_iter().for_each(|(id, data)| event(&mut out, data.name(), id, &data));
    out.into()
}

const fn reason(gap: Gap) -> &'static str {
    match gap {
        Gap::Forgotten => "the events after this id are forgotten",
        Gap::NeverSeen => {
            "this node does not have the events after this id: it has started since, or received a snapshot"
        }
        Gap::Ahead => "this node has not applied this id yet, or it is of another cluster",
    }
}
