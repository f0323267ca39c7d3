//! How many data writes of a caller get a record each. The others are only counted, which costs neither log nor history.

use longshore_state::{Category, NewEvent, list_names};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Records for each caller and kind: more than a person or a setup script writes at once.
const BURST: u32 = 500;
/// Distinct objects that a summary names.
const MAX_OBJECTS: usize = 100;

/// A token bucket for each caller and kind.
#[derive(Debug, Default)]
pub(crate) struct Budgets(Mutex<ByCaller>);

type ByCaller = BTreeMap<String, BTreeMap<&'static str, Bucket>>;

#[derive(Debug, Default)]
struct Bucket {
    used: u32,
    count: u64,
    objects: BTreeSet<String>,
}

impl Budgets {
    /// Whether this write gets a record of its own.
    pub(crate) fn take(&self, who: &str, kind: &'static str) -> bool {
        self.change(who, kind, |bucket| {
            let has_room = bucket.used < BURST;
            bucket.used += u32::from(has_room);
            has_room
        })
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

    /// Returns one record to every bucket, and forgets idle callers.
    pub(crate) fn refill(&self) {
        self.lock().retain(|_, kinds| {
            kinds.values_mut().for_each(|bucket| bucket.used = bucket.used.saturating_sub(1));
            kinds.values().any(|bucket| bucket.used > 0 || bucket.count > 0)
        });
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
        budgets.refill();
        assert!(budgets.take("busy", "kv.put") && !budgets.take("busy", "kv.put"));
        assert_eq!(budgets.lock().len(), 1);
    }
}
