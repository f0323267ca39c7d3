//! Compares two versions of a table of the state.

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::sync::Arc;

/// A value before and after a command. `None` means that it does not exist in that state.
pub(crate) type Changed<'a, V> = (Option<&'a V>, Option<&'a V>);

/// Iterates over the entries that differ, as pairs of old and new value.
pub(crate) fn changed_values<'a, K: Ord + Clone, V: PartialEq>(
    before: &'a OrdMap<K, Arc<V>>,
    now: &'a OrdMap<K, Arc<V>>,
) -> impl Iterator<Item = Changed<'a, V>> {
    let items = (!before.ptr_eq(now)).then(|| before.diff(now)).into_iter().flatten();
    items.map(|item| match item {
        DiffItem::Add(_, new) => (None, Some(&**new)),
        DiffItem::Update { old: (_, old), new: (_, new) } => (Some(&**old), Some(&**new)),
        DiffItem::Remove(_, old) => (Some(&**old), None),
    })
}
