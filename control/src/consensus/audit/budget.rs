//! Limits how many of a caller's data writes get individual audit records. The rest are only counted, which uses no
//! space in the Raft log or the event history.

use longshore_state::{Category, NewEvent, list_names};
use longshore_util::token_bucket::{Limit, TokenBucket};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Burst of records per caller and event kind. It is more than a person or a setup script writes at once.
const RECORD_BURST: u32 = 500;
/// The rate limit for audit records: after the burst, one per minute for each caller and event kind.
const RECORD_LIMIT: Limit = Limit { tokens_per_second: 1.0 / 60.0, burst: RECORD_BURST as f64 };
/// Maximum number of distinct objects that a summary lists.
const MAX_OBJECTS: usize = 100;

/// Rate-limits audit records with a token bucket for each caller and event kind.
#[derive(Debug, Default)]
pub(crate) struct AuditBudgets(Mutex<ByCaller>);

/// The buckets by caller name, and then by event kind.
type ByCaller = BTreeMap<String, BTreeMap<&'static str, Bucket>>;

/// The audit budget of one caller for one event kind, and the writes that exceeded it.
#[derive(Debug, Default)]
struct Bucket {
    tokens: TokenBucket,
    /// Number of writes without a record since the last summary.
    count: u64,
    /// The objects that those writes changed, up to [`MAX_OBJECTS`].
    objects: BTreeSet<String>,
}

impl AuditBudgets {
    /// Takes a token for a write. Returns whether the write gets a record of its own.
    pub(crate) fn try_take(&self, caller: &str, kind: &'static str) -> bool {
        self.try_take_at(caller, kind, Instant::now())
    }

    fn try_take_at(&self, caller: &str, kind: &'static str, now: Instant) -> bool {
        self.with_bucket(caller, kind, |bucket| bucket.tokens.try_take(RECORD_LIMIT, now))
    }

    /// Counts a write that got no record, unless it changed nothing.
    pub(crate) fn count_unrecorded(&self, caller: &str, kind: &'static str, objects: Vec<String>) {
        self.with_bucket(caller, kind, |bucket| {
            bucket.count += u64::from(!objects.is_empty());
            let capacity = MAX_OBJECTS - bucket.objects.len();
            bucket.objects.extend(objects.into_iter().take(capacity));
        });
    }

    /// Resets the counts, and returns them as one summary event per caller and kind.
    pub(crate) fn take_summaries(&self) -> Vec<(String, NewEvent)> {
        let mut events = Vec::new();
        for (caller, kinds) in self.lock().iter_mut() {
            for (kind, bucket) in kinds.iter_mut().filter(|(_, bucket)| bucket.count > 0) {
                let count = std::mem::take(&mut bucket.count);
                let objects = Vec::from_iter(std::mem::take(&mut bucket.objects));
                let others = if objects.len() == MAX_OBJECTS { ", and possibly others" } else { "" };
                let text = format!("{count} in total: {}{others}", list_names(&objects));
                let event = NewEvent::new(Category::Summary, kind, text);
                events.push((caller.clone(), event.with("count", count).with("objects", objects)));
            }
        }
        events
    }

    /// Evicts the callers that have only full buckets and no pending summary.
    pub(crate) fn evict_idle(&self, now: Instant) {
        let is_active = |bucket: &Bucket| !bucket.tokens.is_full(RECORD_LIMIT, now) || bucket.count > 0;
        self.lock().retain(|_, kinds| kinds.values().any(is_active));
    }

    /// Runs `update` on the bucket of this caller and event kind, which is created if it does not exist.
    fn with_bucket<T>(&self, caller: &str, kind: &'static str, update: impl FnOnce(&mut Bucket) -> T) -> T {
        let mut callers = self.lock();
        let kinds = match callers.get_mut(caller) {
            Some(kinds) => kinds,
            None => callers.entry(caller.to_owned()).or_default(),
        };
        update(kinds.entry(kind).or_default())
    }

    fn lock(&self) -> MutexGuard<'_, ByCaller> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn budget_is_per_caller_and_kind() {
        let budgets = AuditBudgets::default();
        assert_eq!((0..2 * RECORD_BURST).filter(|_| budgets.try_take("busy", "kv.put")).count(), RECORD_BURST as usize);
        assert!(budgets.try_take("busy", "kv.delete") && budgets.try_take("other", "kv.put"));
        for number in 0..1000 {
            budgets.count_unrecorded("busy", "kv.put", vec![number.to_string()]);
        }
        assert_eq!(
            budgets.with_bucket("busy", "kv.put", |bucket| (bucket.count, bucket.objects.len())),
            (1000, MAX_OBJECTS)
        );
        assert_eq!((budgets.take_summaries().len(), budgets.take_summaries().len()), (1, 0));
        let later = Instant::now() + Duration::from_secs(60);
        budgets.evict_idle(later);
        assert!(budgets.try_take_at("busy", "kv.put", later) && !budgets.try_take_at("busy", "kv.put", later));
        assert_eq!(budgets.lock().len(), 1);
    }
}
