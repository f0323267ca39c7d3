//! Checkpoints: commits that also append a consumer's results, and store its state.
//!
//! Results that exceed one request arrive in parts. They are staged under the checkpoint's first partition, so the
//! next checkpoint of that partition removes what a dead consumer has left.

use super::{Topics, check_commit, invalid};
use imbl::{OrdMap, Vector};
use longshore_wire::checkpoint::{Checkpoint, MAX_STATE_BYTES, NewState, SavedState};
use longshore_wire::topic::{Append, Commit, MAX_BATCH_BYTES, MAX_BATCH_RECORDS, check_records};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Limits the states and staged results of all topics. Flows with narrow rights may fill half of it.
const MAX_HELD_BYTES: usize = 256 << 20;
/// The memory of a staged record besides its key and value.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// What the checkpoints of one topic hold, by group and partition.
#[derive(Clone, Default)]
pub(super) struct Checkpoints {
    states: OrdMap<(String, u32), Arc<SavedState>>,
    staged: OrdMap<(String, u32), Staged>,
    bytes: usize,
}

/// The parts of a checkpoint that have arrived.
#[derive(Clone, Default)]
struct Staged {
    id: u64,
    parts: Vector<Arc<Vec<Append>>>,
}

/// A snapshot record of a topic's checkpoints. Variant and field names are part of the format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CheckpointRecord {
    State { group: String, saved: SavedState },
    Part { group: String, partition: u32, id: u64, results: Vec<Append> },
}

impl Checkpoints {
    pub(super) fn states_of(&self, group: &str) -> impl Iterator<Item = &SavedState> {
        self.states.range((group.to_owned(), 0)..=(group.to_owned(), u32::MAX)).map(|(_, saved)| &**saved)
    }

    /// Removes the states and staged results of these partitions.
    pub(super) fn clear(&mut self, group: &str, partitions: impl Iterator<Item = u32>) {
        for key in partitions.map(|partition| (group.to_owned(), partition)) {
            self.bytes -= self.states.remove(&key).map_or(0, |saved| saved.state.len());
            self.unstage(&key);
        }
    }

    pub(super) fn snapshot(&self) -> impl Iterator<Item = CheckpointRecord> {
        let states = self.states.iter().map(|((group, _), saved)| CheckpointRecord::State {
            group: group.clone(),
            saved: SavedState::clone(saved),
        });
        let parts = self.staged.iter().flat_map(|((group, partition), staged)| {
            staged.parts.iter().map(|results| CheckpointRecord::Part {
                group: group.clone(),
                partition: *partition,
                id: staged.id,
                results: results.to_vec(),
            })
        });
        states.chain(parts)
    }

    pub(super) fn insert(&mut self, record: CheckpointRecord) {
        match record {
            CheckpointRecord::State { group, saved } => {
                self.bytes += saved.state.len();
                let replaced = self.states.insert((group, saved.partition), Arc::new(saved));
                self.bytes -= replaced.map_or(0, |saved| saved.state.len());
            }
            CheckpointRecord::Part { group, partition, id, results } => {
                self.bytes += size_of_results(&results);
                let staged = self.staged.entry((group, partition)).or_default();
                staged.id = id;
                staged.parts.push_back(Arc::new(results));
            }
        }
    }

    fn unstage(&mut self, key: &(String, u32)) {
        let parts = self.staged.remove(key).unwrap_or_default().parts;
        self.bytes -= parts.iter().map(|results| size_of_results(results)).sum::<usize>();
    }

    fn saved_id(&self, group: &str, partition: u32) -> u64 {
        self.states.get(&(group.to_owned(), partition)).map_or(0, |saved| saved.id)
    }
}

impl Topics {
    /// Applies a checkpoint, with `commit` for its offsets and `append` for its results. After an error, the caller
    /// must discard these topics.
    pub(crate) fn checkpoint(
        &mut self,
        checkpoint: &Checkpoint,
        is_narrow: bool,
        commit: impl FnOnce(&mut Self, &Commit) -> Result<(), Failure>,
        mut append: impl FnMut(&mut Self, &Append) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let partition = check_checkpoint(checkpoint)?;
        let Checkpoint { id, commit: Commit { topic: name, group, topic_id, .. }, states, results, .. } = checkpoint;
        let topic = self.find(name)?;
        topic.check_id(*topic_id)?;
        topic.partition(partition)?;
        let held = &topic.checkpoints;
        let key = (group.clone(), partition);
        let parts = held.staged.get(&key).filter(|staged| staged.id == *id).cloned().unwrap_or_default().parts;
        if held.saved_id(group, partition) == *id || (checkpoint.part as usize) < parts.len() {
            return Ok(());
        }
        let is_outdated = |new: &NewState| new.previous.is_some_and(|id| id != held.saved_id(group, new.partition));
        if checkpoint.part as usize > parts.len() || states.iter().any(is_outdated) {
            let message =
                format!("another consumer has committed for group '{group}' of '{name}'; nothing was written");
            return Err(Failure::new(Code::Conflict, message));
        }
        let held_before = held.bytes;
        if checkpoint.more {
            // This creates the group, so that deleting it removes the parts.
            commit(self, &Commit { offsets: Vec::new(), ..checkpoint.commit.clone() })?;
            self.modify(name, |topic| {
                if parts.is_empty() {
                    topic.checkpoints.unstage(&key);
                }
                let (group, results) = (group.clone(), results.clone());
                topic.checkpoints.insert(CheckpointRecord::Part { group, partition, id: *id, results });
            })?;
        } else {
            // The commit comes first, because it may free space for the results.
            commit(self, &checkpoint.commit)?;
            parts.iter().flat_map(|part| part.iter()).chain(results).try_for_each(|result| append(self, result))?;
            self.modify(name, |topic| {
                for NewState { partition, state, .. } in states {
                    let saved = SavedState { partition: *partition, id: *id, state: state.clone() };
                    topic.checkpoints.insert(CheckpointRecord::State { group: group.clone(), saved });
                }
            })?;
        }
        let held = &self.find(name)?.checkpoints;
        if held.bytes > held_before {
            check_state_size(held.states_of(group).map(|saved| saved.state.len()).sum())?;
            self.check_held_bytes(if is_narrow { MAX_HELD_BYTES / 2 } else { MAX_HELD_BYTES })?;
        }
        Ok(())
    }

    /// Advances a topic's time, so that its readers know that no earlier record can follow.
    pub(crate) fn advance_time(&mut self, name: &str, now_ms: u64) -> Result<(), Failure> {
        self.modify(name, |topic| {
            topic.advance_time(now_ms);
            topic.advances += 1;
        })
    }

    fn check_held_bytes(&self, limit: usize) -> Result<(), Failure> {
        if self.iter().map(|topic| topic.checkpoints.bytes).sum::<usize>() > limit {
            let message = format!("the states and unfinished checkpoints of all groups would exceed {limit} bytes");
            return Err(Failure::new(Code::NoSpace, message));
        }
        Ok(())
    }
}

/// Checks the limits that do not depend on the state, and returns the checkpoint's first partition.
///
/// # Errors
/// [`Code::Invalid`] or [`Code::TooLarge`].
pub fn check_checkpoint(checkpoint: &Checkpoint) -> Result<u32, Failure> {
    let Checkpoint { id, commit, states, results, more, .. } = checkpoint;
    check_commit(commit)?;
    let state_bytes = states.iter().map(|new| new.state.len()).sum();
    check_state_size(state_bytes)?;
    let sizes = results.iter().map(|Append { topic, records }| check_records(topic, records));
    let bytes = state_bytes + sizes.sum::<Result<usize, _>>()?;
    if bytes > MAX_BATCH_BYTES || results.iter().map(|append| append.records.len()).sum::<usize>() > MAX_BATCH_RECORDS {
        let message =
            format!("one part of a checkpoint can have {MAX_BATCH_RECORDS} records and {MAX_BATCH_BYTES} bytes");
        return Err(Failure::new(Code::TooLarge, message));
    }
    let has_states = *more || states.iter().map(|new| new.partition).eq(commit.offsets.iter().map(|it| it.partition));
    match commit.offsets.first() {
        Some(first) if *id != 0 && has_states && !commit.seek && !(*more && results.is_empty()) => Ok(first.partition),
        _ => Err(invalid(
            "a checkpoint needs an id other than 0, and offsets; the last part needs a state for each of them, in the \
             same order, and every other part needs results"
                .to_owned(),
        )),
    }
}

fn check_state_size(bytes: usize) -> Result<(), Failure> {
    if bytes > MAX_STATE_BYTES {
        let message = format!("the states of the group would have {bytes} bytes; the limit is {MAX_STATE_BYTES}");
        return Err(Failure::new(Code::TooLarge, message));
    }
    Ok(())
}

fn size_of_results(results: &[Append]) -> usize {
    let records = results.iter().flat_map(|append| &append.records);
    records.map(|record| RECORD_OVERHEAD_BYTES + record.key.as_ref().map_or(0, String::len) + record.value.len()).sum()
}
