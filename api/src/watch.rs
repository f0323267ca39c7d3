//! Watches of keys.

use crate::Consistency;
use crate::kv::Entry;
use serde::{Deserialize, Serialize};

routes! {
    /// Streams the changes of keys with a prefix.
    ///
    /// The id of an event is its revision. A slow reader gets a `gap` when the history no longer has what it lacks.
    KEYS: GET "/v1/kv/watch", Read, (WatchQuery, ()) -> Events<WatchEvent>,
        headers(&[("Last-Event-ID", "Resume after this revision.")]), app_socket();
}

requests! {
    /// Which changes to watch. Without a revision the watch starts now.
    pub struct WatchQuery {
        /// What the keys start with.
        #[serde(default)]
        pub prefix: String,
        /// The first revision that the reader lacks.
        pub from: Option<u64>,
        /// The last revision that the reader has.
        pub since: Option<u64>,
        /// How fresh the start must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }
}

/// The data of an event.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum WatchEvent {
    /// `put`: a key was written.
    Put(Entry),
    /// `delete`: a key was deleted.
    Delete {
        /// The key.
        key: String,
        /// The revision of the deletion.
        revision: u64,
        /// The lease whose end deleted it.
        lease: Option<u64>,
    },
    /// `start`: all changes after the revision follow. `progress`: all up to it were sent. `gap`: some up to it may be missing, so
    /// list the keys again.
    Position {
        /// The revision.
        revision: u64,
    },
    /// An event of a later release.
    Unknown {},
}
