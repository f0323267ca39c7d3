//! The stream of membership changes, and the cluster's event history.

mod history;
mod membership;

pub use history::{CustomEvent, GAP, HistoryEvent, HistoryQuery, RecordedEvent, parse_since};
pub use membership::{Member, MemberRef, MembershipEvent, MembershipQuery, Ownership, SnapshotMember};

routes! {
    /// Streams the membership: a snapshot, then every change.
    ///
    /// Event ids are the same on every control node.
    MEMBERSHIP: GET "/v1/events", Read, (MembershipQuery, ()) -> Events<MembershipEvent>, site(),
        headers(&[("Last-Event-ID", "Resume after this event.")]), app_socket();
    /// Streams the event history, oldest first.
    HISTORY: GET "/v1/events/history", Read, (HistoryQuery, ()) -> Lines<HistoryEvent>, site();
    /// Adds a custom event from a task to the history.
    SEND: POST "/v1/events", Task, ((), Json<CustomEvent>) -> Json<RecordedEvent>, dedup();
}
