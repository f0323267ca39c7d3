//! Watching keys for changes.

use crate::Consistency;
use crate::kv::Entry;
use serde::{Deserialize, Serialize};

routes! {
    /// Streams changes to the keys with a prefix.
    ///
    /// An event's id is its revision. A slow client receives a `gap` event if the changes that it missed are no longer
    /// in the history.
    KEYS: GET "/v1/kv/watch", Read, (WatchQuery, ()) -> Events<WatchEvent>,
        headers(&[("Last-Event-ID", "Resume after this revision.")]), app_socket();
}

requests! {
    /// Selects the changes to watch. If no revision is given, the watch starts at the current revision.
    pub struct WatchQuery {
        /// Only keys with this prefix.
        #[serde(default)]
        pub prefix: String,
        /// Start at this revision, inclusive.
        pub from: Option<u64>,
        /// Start after this revision.
        pub since: Option<u64>,
        /// The consistency level of the read that starts the watch.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }
}

/// The data of a watch event.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum WatchEvent {
    /// `put`: a key was written.
    Put(Entry),
    /// `delete`: a key was deleted.
    Delete {
        /// The deleted key.
        key: String,
        /// The revision of the deletion.
        revision: u64,
        /// The id of the lease whose expiry or revocation deleted the key.
        lease: Option<u64>,
    },
    /// `start`: all changes after the revision follow. `progress`: all changes up to the revision were sent. `gap`:
    /// changes up to the revision may be missing, so list the keys again.
    Position {
        /// The revision that the event refers to.
        revision: u64,
    },
    /// An event from a later release.
    Unknown {},
}
