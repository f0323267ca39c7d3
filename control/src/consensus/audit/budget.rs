//! How many data writes of a caller get a record each. The others are only counted, which costs neither log nor history.

use longshore_state::{Category, NewEvent, list_names};
use longshore_util::token_bucket::{Limit, TokenBucket};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Records for each caller and kind: more than a person or a setup script writes at once.
const BURST: u32 = 500;
/// After the burst, a caller gets one record per minute for each kind.
const RECORD_LIMIT: Limit = Limit { tokens_per_second: 1.0 / 60.0, burst: BURST as f64 };
/// Distinct objects that a summary names.
const MAX_OBJECTS: usize = 100;

/// A token bucket for each caller and kind.
#[derive(Debug, Default)]
pub(crate) struct Budgets(Mutex<ByCaller>);

type ByCaller = BTreeMap<String, BTreeMap<&'static str, Bucket>>;

#[derive(Debug, Default)]
struct Bucket {
    tokens: TokenBucket,
    count: u64,
    objects: BTreeSet<String>,
}

impl Budgets {
    /// Whether this write gets a record of its own.
    pub(crate) fn take(&self, who: &str, kind: &'static str) -> bool {
        self.take_at(who, kind, Instant::now())
    }

    fn take_at(&self, who: &str, kind: &'static str, now: Instant) -> bool {
        self.change(who, kind, |bucket| bucket.tokens.try_take(RECORD_LIMIT, now))
    }

    /// Counts a write that got none, unless it changed nothing.
    pub(crate) fn count(&self, who: &str, kind: &'static str, objects: Vec<String>) {
        self.change(who, kind, |bucket| {
            bucket.count += u64::from(!objects.is_empty());
            let room = MAX_OBJECTS - bucket.objects.len();
            bucket.objects.extend(objects.into_iter().take(room));
        });
    }

    /// Takes the counts, as an event for each caller and kind.
    pub(crate) fn summaries(&self) -> Vec<(String, NewEvent)> {
        let mut events = Vec::new();
        for (who, kinds) in self.lock().iter_mut() {
            for (kind, bucket) in kinds.iter_mut().filter(|(_, bucket)| bucket.count > 0) {
                let count = std::mem::take(&mut bucket.count);
                let objects = Vec::from_iter(std::mem::take(&mut bucket.objects));
                let others = if objects.len() == MAX_OBJECTS { ", and possibly others" } else { "" };
                let text = format!("{count} in total: {}{others}", list_names(&objects));
                let event = NewEvent::new(Category::Summary, kind, text);
                events.push((who.clone(), event.with("count", count).with("objects", objects)));
            }
        }
        events
    }

    /// Evicts the callers whose buckets are all full and who have no pending summary.
    pub(crate) fn evict_idle(&self, now: Instant) {
        let is_active = |bucket: &Bucket| !bucket.tokens.is_full(RECORD_LIMIT, now) || bucket.count > 0;
        self.lock().retain(|_, kinds| kinds.values().any(is_active));
    }

    fn change<T>(&self, who: &str, kind: &'static str, change: impl FnOnce(&mut Bucket) -> T) -> T {
        let mut callers = self.lock();
        let kinds = match callers.get_mut(who) {
            Some(kinds) => kinds,
            None => callers.entry(who.to_owned()).or_default(),
        };
        change(kinds.entry(kind).or_default())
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
    fn a_busy_caller_uses_up_only_its_own_budget_for_that_kind() {
        let budgets = Budgets::default();
        assert_eq!((0..2 * BURST).filter(|_| budgets.take("busy", "kv.put")).count(), BURST as usize);
        assert!(budgets.take("busy", "kv.delete") && budgets.take("other", "kv.put"));
        (0..1000).for_each(|number| budgets.count("busy", "kv.put", vec![number.to_string()]));
        assert_eq!(
            budgets.change("busy", "kv.put", |bucket| (bucket.count, bucket.objects.len())),
            (1000, MAX_OBJECTS)
        );
        assert_eq!((budgets.summaries().len(), budgets.summaries().len()), (1, 0));
        let later = Instant::now() + Duration::from_secs(60);
        budgets.evict_idle(later);
        assert!(budgets.take_at("busy", "kv.put", later) && !budgets.take_at("busy", "kv.put", later));
        assert_eq!(budgets.lock().len(), 1);
    }
}
