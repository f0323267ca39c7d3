//! What a queue remembers of its delivered records, so that it can make up for a restore of the cluster. All calls block.

use crate::clock::ClusterClock;
use crate::data_dir::replace_file;
use longshore_wire::RequestId;
use longshore_wire::outbox::{OutboxPosition, TopicHistory};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

const FILE_NAME: &str = "delivered.json";
/// Each start of the worker begins a stream, so this covers a month of nightly reboots.
const MAX_DELETED_STREAMS: usize = 32;
const MAX_DELETED_TOPICS: usize = 8;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Delivered {
    #[serde(skip)]
    path: PathBuf,
    /// The topic that has received the records. `None` until a control node has described it.
    pub(super) topic_history: Option<TopicHistory>,
    /// The earlier topics of this name that an operator has deleted, oldest first: each id, and the index of the first
    /// append that it did not receive. Their records are not sent again, unless a restore brings the topic back.
    deleted_topics: Vec<(u64, u64)>,
    /// The last deleted append of each stream, oldest first.
    deleted_streams: Vec<StreamEnd>,
    /// The part of `deleted_streams` that the restored cluster has yet to compare with its topic.
    pub(super) unreported: Vec<StreamEnd>,
    /// The queue's total bytes up to which appends have been delivered before. They do not count against the quota.
    pub(super) resent_bytes: u64,
}

/// How far a stream had come with the append at `index`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct StreamEnd {
    pub(super) stream: RequestId,
    pub(super) next: u64,
    pub(super) index: u64,
}

impl Delivered {
    pub(super) fn load(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE_NAME);
        let stored = match fs::read(&path) {
            Ok(json) => serde_json::from_slice(&json).unwrap_or_else(|error| {
                tracing::warn!(path = %path.display(), %error, "ignoring a corrupt file of the outbox");
                Self::default()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::default(),
            Err(error) => return Err(error),
        };
        Ok(Self { path, ..stored })
    }

    /// Returns whether it is stored. A failure must not stop delivery, which may be the only way to free space.
    pub(super) fn save(&self) -> bool {
        let saved = serde_json::to_vec(self).map_err(io::Error::from).and_then(|json| replace_file(&self.path, &json));
        saved.inspect_err(|error| tracing::warn!(%error, "cannot store what the outbox has delivered")).is_ok()
    }

    /// The time since the last change was stored.
    pub(super) fn age(&self, clock: &ClusterClock) -> Duration {
        clock.file_age(&self.path)
    }

    /// Takes the topic's current history. Returns whether the topic may lack records that must be sent again.
    /// `acknowledged` is the index of the first undelivered append.
    pub(super) fn follow(&mut self, position: &OutboxPosition, acknowledged: u64) -> bool {
        let new = &position.topic_history;
        let Some(old) = self.topic_history.replace(new.clone()) else { return false };
        let was_deleted = ![0, new.topic_id].contains(&old.topic_id) && !position.was_topic_lost;
        if was_deleted {
            push_bounded(&mut self.deleted_topics, (old.topic_id, acknowledged), MAX_DELETED_TOPICS);
            self.unreported.clear();
            return false;
        }
        if old.lost_revisions == new.lost_revisions {
            return false;
        }
        // Ids only grow, so a topic with an old id shows that the later deletions are undone.
        self.deleted_topics.retain(|(id, _)| new.topic_id == 0 || *id < new.topic_id);
        self.unreported = self.deleted_streams.iter().filter(|end| end.index >= self.floor()).copied().collect();
        true
    }

    /// The index of the first append that belongs to the current topic.
    pub(super) fn floor(&self) -> u64 {
        self.deleted_topics.last().map_or(0, |(_, index)| *index)
    }

    /// Notes that a stream's records up to `end` are about to be deleted.
    pub(super) fn note_deleted(&mut self, end: StreamEnd) {
        self.deleted_streams.retain(|other| other.stream != end.stream);
        push_bounded(&mut self.deleted_streams, end, MAX_DELETED_STREAMS);
    }
}

fn push_bounded<T>(list: &mut Vec<T>, item: T, max_len: usize) {
    list.push(item);
    if list.len() > max_len {
        list.remove(0);
    }
}
