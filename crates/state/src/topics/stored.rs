//! Converts topics to and from snapshot records. Records are repacked, so the bytes do not depend on the chunking in
//! memory.

use super::checkpoints::CheckpointRecord;
use super::chunk::Chunk;
use super::segment::Segment;
use super::streams::Stream;
use super::{Creator, Topic, Topics};
use longshore_wire::data::is_default;
use longshore_wire::topic::{Retention, Seek};
use longshore_wire::{NodeId, RequestId};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// A snapshot record of the topics. Variant and field names are part of the format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TopicRecord {
    /// The limit on the total size of all topics, in bytes.
    Quota(u64),
    /// Comes before the topic's records.
    Topic(StoredTopic),
    /// The number that the next segment gets. From level 14.
    NextSegment(u64),
    /// Comes before the partition's other records. From level 14.
    Segment {
        topic: String,
        partition: u32,
        segment: Segment,
        /// The contents of its file, if the snapshot does not rely on that.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
        file: Option<Vec<u8>>,
    },
    /// A chunk of encoded records, of which the first has `offset`.
    Records {
        topic: String,
        partition: u32,
        offset: u64,
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// The progress of one stream of a worker's outbox. From level 9.
    Stream { topic: String, id: RequestId, stream: Stream },
    /// A state or a staged part of a group's checkpoints. From level 14.
    Checkpoint { topic: String, record: CheckpointRecord },
}

/// A topic's settings, counters and consumer groups in a snapshot, without its records.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredTopic {
    id: u64,
    name: String,
    /// The retention policy.
    keep: Retention,
    /// How many records were ever appended.
    appended: u64,
    /// The partition of the next record without a key.
    round_robin: u32,
    /// The timestamp of the last append, in Unix milliseconds.
    last_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    existed_by: (u64, u64),
    partitions: Vec<StoredPartition>,
    groups: Vec<StoredGroup>,
    /// The number of the last seek in any group.
    #[serde(default, skip_serializing_if = "is_default")]
    seeks: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    advances: u64,
    /// The size of the records in segments that each worker has appended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sealed_worker_bytes: Vec<(String, u64)>,
}

#[derive(Serialize, Deserialize)]
struct StoredPartition {
    /// The offset that the next appended record gets.
    end: u64,
    /// The ranges of offsets that restores have skipped.
    gaps: Vec<Range<u64>>,
}

/// A consumer group in a snapshot.
#[derive(Serialize, Deserialize)]
struct StoredGroup {
    name: String,
    /// The committed offset of each partition, as partition number and offset.
    offsets: Vec<(u32, u64)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    seeks: Vec<Seek>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    creator: Option<Creator>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    foreign_commits: Vec<((String, NodeId), u64)>,
}

impl Topics {
    /// Iterates over the snapshot records of all topics.
    pub(crate) fn snapshot(&self) -> impl Iterator<Item = TopicRecord> {
        let topics = self.iter().flat_map(|topic| {
            let records = topic.partitions.iter().flat_map(|(number, partition)| {
                let segments = partition.segments().map(|segment| TopicRecord::Segment {
                    topic: topic.name().to_owned(),
                    partition: *number,
                    segment: segment.clone(),
                    file: None,
                });
                segments.chain(Chunk::pack(partition.scan(0)).map(|chunk| TopicRecord::Records {
                    topic: topic.name().to_owned(),
                    partition: *number,
                    offset: chunk.first_offset,
                    data: chunk.bytes().to_vec(),
                }))
            });
            let streams = topic.streams.iter().map(|(&id, &stream)| TopicRecord::Stream {
                topic: topic.name().to_owned(),
                id,
                stream,
            });
            let checkpoints = topic.checkpoints.snapshot();
            let checkpoints =
                checkpoints.map(|record| TopicRecord::Checkpoint { topic: topic.name().to_owned(), record });
            std::iter::once(TopicRecord::Topic(topic.into())).chain(records).chain(streams).chain(checkpoints)
        });
        let next_segment = (self.next_segment > 0).then_some(TopicRecord::NextSegment(self.next_segment));
        self.quota.map(TopicRecord::Quota).into_iter().chain(next_segment).chain(topics)
    }

    /// Loads one snapshot record.
    pub(crate) fn restore(&mut self, record: TopicRecord) {
        match record {
            TopicRecord::Quota(bytes) => self.quota = Some(bytes),
            TopicRecord::Stream { topic, id, stream } => {
                drop(self.modify(&topic, |topic| topic.streams.insert(id, stream)))
            }
            TopicRecord::Checkpoint { topic, record } => {
                drop(self.modify(&topic, |topic| topic.checkpoints.insert(record)))
            }
            TopicRecord::NextSegment(number) => self.next_segment = number,
            TopicRecord::Segment { topic, partition, segment, file } => {
                segment.set_unwritten(file.map(Arc::from));
                let _ = self.modify(&topic, |topic| topic.modify_partition(partition, |it| it.push_segment(segment)));
            }
            TopicRecord::Topic(stored) => self.insert(stored.into()),
            TopicRecord::Records { topic, partition, offset, data } => {
                // The topic exists, because its record comes first and the snapshot's checksums cover the order.
                let _ = self.modify(&topic, |topic| topic.restore_chunk(partition, Chunk::new(offset, data)));
            }
        }
    }
}

impl From<&Topic> for StoredTopic {
    fn from(topic: &Topic) -> Self {
        let Topic { id, keep, appended, round_robin, last_ms, existed_by, seeks, advances, .. } = *topic;
        let partitions = topic
            .partitions
            .values()
            .map(|partition| StoredPartition { end: partition.end, gaps: partition.gaps.clone() });
        let groups = topic.groups.iter().map(|(name, offsets)| StoredGroup {
            name: name.to_string(),
            offsets: offsets.iter().map(|(number, offset)| (*number, *offset)).collect(),
            seeks: topic.seeks_of(name),
            creator: topic.creators.get(name).cloned(),
            foreign_commits: topic.foreign_commits.get(name).cloned().into_iter().flatten().collect(),
        });
        let name = topic.name().to_owned();
        let partitions = partitions.collect();
        let groups = groups.collect();
        let sealed_worker_bytes =
            topic.sealed_worker_bytes.iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect();
        Self {
            id,
            name,
            keep,
            appended,
            round_robin,
            last_ms,
            existed_by,
            partitions,
            groups,
            seeks,
            advances,
            sealed_worker_bytes,
        }
    }
}

impl From<StoredTopic> for Topic {
    fn from(stored: StoredTopic) -> Self {
        let StoredTopic {
            id,
            name,
            keep,
            appended,
            round_robin,
            last_ms,
            existed_by,
            partitions,
            groups,
            seeks,
            advances,
            sealed_worker_bytes,
        } = stored;
        let mut topic = Self::new(id, &name, u32::try_from(partitions.len()).unwrap_or(1), keep);
        topic.appended = appended;
        topic.round_robin = round_robin;
        topic.last_ms = last_ms;
        topic.existed_by = existed_by;
        topic.seeks = seeks;
        topic.advances = advances;
        sealed_worker_bytes.iter().for_each(|(name, bytes)| topic.sealed_worker_bytes.add(Some(name), *bytes));
        for (number, StoredPartition { end, gaps }) in (0..).zip(partitions) {
            topic.modify_partition(number, |partition| {
                partition.end = end;
                partition.gaps = gaps;
            });
        }
        for StoredGroup { name, offsets, seeks, creator, foreign_commits } in groups {
            topic.creators.extend(creator.map(|creator| (Arc::<str>::from(name.as_str()), creator)));
            if !foreign_commits.is_empty() {
                topic.foreign_commits.insert(name.as_str().into(), foreign_commits.into_iter().collect());
            }
            if !seeks.is_empty() {
                topic
                    .last_seeks
                    .insert(name.as_str().into(), seeks.into_iter().map(|seek| (seek.partition, seek)).collect());
            }
            topic.groups.insert(name.into(), offsets.into_iter().collect());
        }
        topic
    }
}
