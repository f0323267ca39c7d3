//! Past incidents, such as lost records. Most need attention for a day, unless an operator dismisses them.
//!
//! Apply [records](Incidents::record) an incident that leaves no other trace in the state. For one that does, such as
//! a failed entry of the queue, only the dismissal is stored here. A dismissal names the incident's time, so it never
//! covers a later one.

use imbl::OrdMap;
use longshore_wire::data::MAX_NOTE_BYTES;
use longshore_wire::{NodeId, StatusMessage};
use serde::{Deserialize, Serialize};

/// How long an incident needs attention.
pub const INCIDENT_LIFETIME_MS: u64 = 24 * 3600 * 1000;
/// The limit of one dismissal, which is that of the workers that an event can name.
pub const MAX_INCIDENTS_PER_COMMAND: usize = 1000;
/// Enough for several incidents on each of 10,000 workers.
const MAX_INCIDENTS: usize = 100_000;

/// Serialized like the kind of problem as which the incident is listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentKind {
    /// Named by the instance.
    EventsDropped,
    /// Named by the id of the queue's entry.
    QueueFailed,
    /// An automatic rollback, named by the instance.
    RolloutFailed,
    /// Named by the topic.
    RecordsLost,
    /// Named by the webhook.
    AlertsLost,
    /// A task has started without its data. Named by the instance.
    DataLost,
    /// A scheduled run has died with its worker. Named by the instance.
    RunLost,
    /// A restore may have undone revocations. Named `credentials`, `tokens` or `secrets`.
    AccessRestored,
    /// An adoption leaves data that gets stale, or an image that a spare could not pull. Named by the instance.
    AdoptionLeftovers,
    /// The only voter's clock has jumped ahead. Named `clock`.
    ClockJumped,
}

impl IncidentKind {
    /// Whether an incident of this age no longer needs attention.
    pub const fn has_expired(self, age_ms: u64) -> bool {
        !self.is_lasting() && age_ms >= INCIDENT_LIFETIME_MS
    }

    /// Whether only an operator can put it right.
    const fn is_lasting(self) -> bool {
        matches!(self, Self::AccessRestored | Self::AdoptionLeftovers)
    }
}

/// What an incident has happened to. Only the latest incident of each key is stored.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IncidentKey {
    pub kind: IncidentKind,
    pub name: String,
    pub worker: Option<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// In Unix milliseconds.
    pub time_ms: u64,
    pub detail: Option<String>,
    pub is_dismissed: bool,
}

/// Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Incidents {
    pub(crate) by_key: OrdMap<IncidentKey, Incident>,
}

impl IncidentKey {
    pub fn new(kind: IncidentKind, name: &str, worker: Option<NodeId>) -> Self {
        Self { kind, name: name.to_owned(), worker }
    }
}

impl Incidents {
    pub fn get(&self, key: &IncidentKey) -> Option<&Incident> {
        self.by_key.get(key)
    }

    /// Iterates over the stored incidents, which include dismissed and expired ones.
    pub fn iter(&self) -> impl Iterator<Item = (&IncidentKey, &Incident)> {
        self.by_key.iter()
    }

    pub fn is_dismissed(&self, key: &IncidentKey, time_ms: u64) -> bool {
        self.get(key).is_some_and(|incident| incident.is_dismissed && incident.time_ms == time_ms)
    }

    /// Whether the incident of this time was dismissed, on whichever worker it has happened.
    pub fn is_dismissed_anywhere(&self, kind: IncidentKind, name: &str, time_ms: u64) -> bool {
        let keys =
            IncidentKey::new(kind, name, None)..=IncidentKey::new(kind, name, Some(NodeId::from_u128(u128::MAX)));
        self.by_key.range(keys).any(|(_, incident)| incident.is_dismissed && incident.time_ms == time_ms)
    }

    pub(crate) fn record(&mut self, key: IncidentKey, detail: Option<String>, now_ms: u64) {
        // A dismissal of the previous incident may be in flight.
        let is_ambiguous = self.get(&key).is_some_and(|previous| previous.time_ms == now_ms);
        let time_ms = now_ms.saturating_add(is_ambiguous.into());
        let max_bytes =
            if key.kind == IncidentKind::AdoptionLeftovers { MAX_NOTE_BYTES } else { StatusMessage::MAX_BYTES };
        let detail = detail.map(|text| longshore_wire::shorten(text, max_bytes));
        self.by_key.insert(key, Incident { time_ms, detail, is_dismissed: false });
        self.evict(MAX_INCIDENTS, now_ms);
    }

    /// Dismisses each incident, given with its time, unless another one has been recorded in its place.
    pub(crate) fn dismiss(&mut self, incidents: &[(IncidentKey, u64)], now_ms: u64) {
        for (key, time_ms) in incidents {
            if self.get(key).is_none_or(|stored| stored.is_dismissed || stored.time_ms == *time_ms) {
                self.by_key.insert(key.clone(), Incident { time_ms: *time_ms, detail: None, is_dismissed: true });
            }
        }
        self.evict(MAX_INCIDENTS, now_ms);
    }

    /// Frees a quarter of a full table: first what has expired, then dismissals, then the oldest incidents.
    fn evict(&mut self, max: usize, now_ms: u64) {
        if self.by_key.len() <= max {
            return;
        }
        let all = self.by_key.clone();
        let mut ranked = Vec::from_iter(&all);
        ranked.sort_by_key(|(key, incident)| {
            let is_recent = !key.kind.has_expired(now_ms.saturating_sub(incident.time_ms));
            (is_recent, !incident.is_dismissed, key.kind.is_lasting(), incident.time_ms)
        });
        for (key, _) in &ranked[..ranked.len() - (max - max / 4)] {
            self.by_key.remove(*key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> IncidentKey {
        IncidentKey::new(IncidentKind::RecordsLost, name, None)
    }

    #[test]
    fn dismissal_does_not_cover_an_incident_that_overtakes_it() {
        for later_ms in [9, 10, 11] {
            let mut incidents = Incidents::default();
            incidents.record(key("a"), None, 10);
            incidents.record(key("a"), None, later_ms);
            incidents.dismiss(&[(key("a"), 10)], 12);
            assert!(!incidents.get(&key("a")).unwrap().is_dismissed, "{later_ms}");
        }
    }

    #[test]
    fn full_table_retains_the_incidents_that_need_attention() {
        let now_ms = INCIDENT_LIFETIME_MS;
        let mut incidents = Incidents::default();
        for (name, time_ms) in [("expired", 0), ("a", 1), ("b", 2), ("c", 3), ("dismissed", 4)] {
            incidents.record(key(name), None, time_ms);
        }
        incidents.dismiss(&[(key("dismissed"), 4)], now_ms);
        incidents.evict(4, now_ms);
        assert_eq!(Vec::from_iter(incidents.iter().map(|(key, _)| key.name.as_str())), ["a", "b", "c"]);
    }
}
