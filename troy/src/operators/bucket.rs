//! `grouper::bucket`: a rate limiter that passes `$rate` events per `$time_range` milliseconds, for each `$class` and
//! `$dimensions`.

use super::{EmittedEvents, Operator};
use crate::event::{Event, Port};
use crate::prelude::*;
use lru::LruCache;
use serde::Deserialize;
use std::collections::{HashMap, VecDeque};
use std::num::NonZeroUsize;
use tremor_script::Result;

/// The number of dimensions tracked per class if `$cardinality` is not set. The defaults in this file are Tremor's.
const DEFAULT_CARDINALITY: NonZeroUsize = NonZeroUsize::new(1000).expect("not zero");
const DEFAULT_TIME_RANGE_MS: u64 = 1000;
/// The number of slots that the time range is divided into if `$windows` is not set.
const DEFAULT_SLOTS: u64 = 100;

/// The `grouper::bucket` rate limiter, with one bucket for each class and combination of dimensions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Buckets {
    /// The buckets, keyed by the event's `$class` and then by its `$dimensions`.
    #[serde(skip)]
    classes: HashMap<String, LruCache<String, Bucket>>,
}

impl Operator for Buckets {
    fn on_event(&mut self, _: &Port, event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let port = self.bucket(event.data.parts().1).map_or(Port::Err, |bucket| bucket.admit(event.ingest_ns));
        out.push((port, event));
        Ok(())
    }
}

impl Buckets {
    /// Returns the bucket for an event's metadata, creating it if needed. `None` if the rate settings are invalid.
    fn bucket(&mut self, meta: &Value) -> Option<&mut Bucket> {
        let class = self.classes.entry(meta.get_str("class")?.to_owned()).or_insert_with(|| {
            // `LruCache::new` would preallocate its capacity, which an event controls.
            let mut class = LruCache::unbounded();
            class.resize(meta.get_usize("cardinality").and_then(NonZeroUsize::new).unwrap_or(DEFAULT_CARDINALITY));
            class
        });
        let dimensions = meta.get("dimensions").unwrap_or(&NULL).encode();
        class.try_get_or_insert_mut(dimensions, || Bucket::new(meta).ok_or(())).ok()
    }
}

/// A sliding window that advances in whole slots.
struct Bucket {
    /// How many more events may pass now.
    remaining: u64,
    /// The number of time slots in the sliding window.
    slots: u64,
    slot_ns: u64,
    /// Slot numbers, each with the number of events that passed in that slot.
    passed: VecDeque<(u64, u64)>,
}

impl Bucket {
    fn new(meta: &Value) -> Option<Self> {
        let slots = meta.get_u64("windows").unwrap_or(DEFAULT_SLOTS);
        let range = meta.get_u64("time_range").unwrap_or(DEFAULT_TIME_RANGE_MS).saturating_mul(1_000_000);
        let slot_ns = range.checked_div(slots)?.max(1);
        Some(Self { remaining: meta.get_u64("rate")?, slots, slot_ns, passed: VecDeque::new() })
    }

    /// Counts an event, and returns its port: `out` within the rate limit, and `overflow` above it.
    fn admit(&mut self, now: u64) -> Port {
        let slot = now / self.slot_ns;
        while let Some((_, count)) = self.passed.pop_front_if(|(old, _)| slot.saturating_sub(*old) >= self.slots) {
            self.remaining += count;
        }
        if self.remaining == 0 {
            return Port::Overflow;
        }
        self.remaining -= 1;
        match self.passed.back_mut() {
            Some((last, count)) if *last >= slot => *count += 1,
            _ => self.passed.push_back((slot, 1)),
        }
        Port::Out
    }
}
