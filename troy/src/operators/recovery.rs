//! Lets the next holder of a vnode rebuild its windows and batches from the records, so that each counts once.
//!
//! A checkpoint has a [`Mark`] for each such operator, which says where its open groups began. A replay skips the
//! events of a group until that point. If one window feeds another, the mark also lists the groups that have closed,
//! because their results must be built again, as repeats that no sink gets.

use crate::event::{RecordId, Trace};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::mem::replace;

/// An operator that holds events of a vnode.
pub(crate) trait Recoverable {
    /// Names the operator in checkpoints. It must not depend on what an update is likely to change.
    fn name(&self) -> String {
        self.kind()
    }

    /// What the operator has in common with itself after an update has renamed it.
    fn kind(&self) -> String;

    /// Makes the operator follow the topic's time, and keep what checkpoints need.
    fn attach(&mut self, recovery: Recovery);

    fn recovery(&mut self) -> &mut Recovery;

    /// The first time after `now` at which a tick can have an effect, also for an event that has yet to arrive.
    fn deadline(&self, now: u64) -> u64;

    fn is_open(&self) -> bool;

    /// The contents of each open group.
    fn open_groups(&self) -> Vec<Contents>;

    /// Whether all groups close at the same times, so that one time describes them.
    fn closes_together(&self) -> bool {
        false
    }
}

/// Which events a window or a batch holds.
#[derive(Clone, Copy)]
pub(crate) struct Contents {
    pub(super) first: RecordId,
    /// The time of the oldest event. Replies can overtake each other, so that need not be the first.
    pub(super) opened_ns: u64,
    pub(super) checksum: u32,
}

impl Contents {
    pub(super) const fn of(id: RecordId, time_ns: u64) -> Self {
        Self { first: id, opened_ns: time_ns, checksum: id.checksum() }
    }

    /// Adds the events of `later` to `contents`.
    pub(super) fn extend(contents: &mut Option<Self>, later: Self) {
        match contents {
            Some(contents) => {
                contents.opened_ns = contents.opened_ns.min(later.opened_ns);
                contents.checksum = contents.checksum.wrapping_add(later.checksum);
            }
            None => *contents = Some(later),
        }
    }
}

/// What a checkpoint stores of one operator.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) kind: String,
    /// The time of the oldest event that the operator holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) since_ns: Option<u64>,
    /// Without these, the operator holds every event since that time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) begins: Option<Begins>,
}

/// The first event of each group.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Begins {
    open: IdList,
    closed: IdList,
    /// Of all events in the open groups.
    checksum: u32,
}

/// For each lane, the differences between its sorted offsets.
#[derive(Clone, Serialize, Deserialize)]
struct IdList(BTreeMap<u32, Vec<u64>>);

impl IdList {
    fn new(ids: impl Iterator<Item = RecordId>) -> Self {
        let mut lanes = BTreeMap::<_, Vec<_>>::new();
        ids.for_each(|id| lanes.entry(id.lane).or_default().push(id.offset));
        for offsets in lanes.values_mut() {
            offsets.sort_unstable();
            let mut previous = 0;
            for offset in offsets {
                *offset -= replace(&mut previous, *offset);
            }
        }
        Self(lanes)
    }

    fn into_set(self) -> HashSet<RecordId> {
        let lanes = self.0.into_iter().flat_map(|(lane, steps)| {
            steps.into_iter().scan(0_u64, move |offset, step| {
                *offset = offset.saturating_add(step);
                Some(RecordId { lane, offset: *offset })
            })
        });
        lanes.collect()
    }
}

/// What an operator does with an event for one of its groups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// The event belongs to a result that nothing needs again.
    Skip,
    Join,
    /// The group starts with this event, after it has emitted what it holds.
    Begin {
        is_repeat: bool,
    },
}

/// One operator's share in the checkpoints of a vnode.
#[derive(Default)]
pub(crate) struct Recovery {
    /// Distinguishes the operator's results from those of others.
    salt: u32,
    /// The last event, and how many steps it has taken here.
    last: (RecordId, u32),
    /// The groups that have closed, each with the time of its result, as long as another operator may need that.
    closed: Vec<(Contents, u64)>,
    /// Whether the result of another window or batch has arrived here.
    has_results: bool,
    replay: Option<Replay>,
}

enum Replay {
    Since(u64),
    /// `missing` is the checksum of the events that the open groups still lack.
    Begins {
        open: HashSet<RecordId>,
        closed: HashSet<RecordId>,
        missing: u32,
    },
}

impl Recovery {
    pub(crate) fn new(name: &str) -> Self {
        Self { salt: crc32fast::hash(name.as_bytes()), ..Self::default() }
    }

    /// Returns the mark of an operator. Call it downstream first: `needed_ns` is the time of the oldest result that the
    /// operators so far need in a replay, which would read the records from `floor_ns` on.
    pub(crate) fn mark(operator: &mut dyn Recoverable, needed_ns: &mut Option<u64>, floor_ns: u64) -> Mark {
        let (kind, groups, closes_together) = (operator.kind(), operator.open_groups(), operator.closes_together());
        let Self { closed, has_results, .. } = operator.recovery();
        closed.retain(|(group, time_ns)| group.opened_ns >= floor_ns && needed_ns.is_some_and(|it| *time_ns >= it));
        let since_ns = groups.iter().map(|group| group.opened_ns).min();
        if *has_results {
            *needed_ns = closed.iter().map(|(group, _)| group.opened_ns).chain(since_ns).chain(*needed_ns).min();
        }
        let begins = (!closes_together).then(|| Begins {
            open: IdList::new(groups.iter().map(|group| group.first)),
            closed: IdList::new(closed.iter().map(|(group, _)| group.first)),
            checksum: groups.iter().fold(0, |sum, group| sum.wrapping_add(group.checksum)),
        });
        Mark { kind, since_ns, begins }
    }

    pub(crate) fn start_replay(&mut self, mark: Mark) {
        self.replay = Some(match mark.begins {
            Some(Begins { open, closed, checksum }) => {
                Replay::Begins { open: open.into_set(), closed: closed.into_set(), missing: checksum }
            }
            None => Replay::Since(mark.since_ns.unwrap_or(u64::MAX)),
        });
    }

    /// Returns whether the open groups have got exactly the events that they had at the checkpoint.
    pub(crate) fn finish_replay(&mut self) -> bool {
        !matches!(self.replay.take(), Some(Replay::Begins { missing: 1.., .. }))
    }

    pub(super) const fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Identifies the event's next step into a group. One record can take several.
    pub(super) fn next_step(&mut self, trace: &Trace) -> RecordId {
        self.has_results |= trace.is_result;
        self.last = (trace.id, if self.last.0 == trace.id { self.last.1 + 1 } else { 1 });
        trace.id.derive(self.last.1)
    }

    /// Whether a group of the checkpoint has begun with this step.
    pub(super) fn is_begin(&self, step: RecordId) -> bool {
        matches!(&self.replay, Some(Replay::Begins { open, closed, .. }) if open.contains(&step) || closed.contains(&step))
    }

    /// `group` says whether the event's group is a repeat, if it exists.
    pub(super) fn admit(&mut self, trace: &Trace, step: RecordId, group: Option<bool>) -> Admission {
        let join_or_begin =
            |is_repeat| if group == Some(is_repeat) { Admission::Join } else { Admission::Begin { is_repeat } };
        match &mut self.replay {
            _ if !trace.is_repeat => join_or_begin(false),
            None => Admission::Skip,
            Some(Replay::Since(since_ns)) => join_or_begin(trace.time_ns < *since_ns),
            Some(Replay::Begins { closed, .. }) if closed.contains(&step) => Admission::Begin { is_repeat: true },
            Some(Replay::Begins { open, missing, .. }) if open.contains(&step) || group == Some(false) => {
                *missing = missing.wrapping_sub(step.checksum());
                join_or_begin(false)
            }
            Some(Replay::Begins { .. }) => group.map_or(Admission::Skip, |_| Admission::Join),
        }
    }

    /// Returns the trace of a result. `inner_level` is that of a nested window whose contents stay in the group.
    pub(super) fn close(
        &mut self,
        contents: Contents,
        inner_level: Option<u32>,
        time_ns: u64,
        is_repeat: bool,
    ) -> Trace {
        if inner_level.is_none() {
            self.closed.push((contents, time_ns));
        }
        let id = contents.first.derive(self.salt.wrapping_add(inner_level.map_or(0, |level| level + 1)));
        let is_repeat = is_repeat || (inner_level.is_some() && self.is_replaying());
        Trace { id, time_ns, is_repeat, is_result: true }
    }
}
