//! The members of the cluster as they change.

mod membership;

pub use membership::{Member, MemberRef, MembershipEvent, MembershipQuery, Ownership, SnapshotMember};

routes! {
    /// Streams the membership: a snapshot, then every change.
    ///
    /// Event ids are the same on every control node.
    MEMBERSHIP: GET "/v1/events", Read, (MembershipQuery, ()) -> Events<MembershipEvent>,
        headers(&[("Last-Event-ID", "Resume after this event.")]), app_socket();
}
