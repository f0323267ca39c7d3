//! Removes a key that this release does not know from the text of a file.

use toml::de::{DeTable, DeValue, Deserializer};

/// The document without the key whose name starts at byte `at`; `None` if there is no such key.
pub(super) fn remove_key(text: &str, at: usize) -> Option<String> {
    let mut document = DeTable::parse(text).ok()?;
    remove(document.get_mut(), at).then_some(())?;
    let rest: toml::Table = serde::Deserialize::deserialize(Deserializer::from(document)).ok()?;
    Some(rest.to_string())
}

fn remove(table: &mut DeTable<'_>, at: usize) -> bool {
    let key = table.keys().find(|key| key.span().start == at).cloned();
    key.and_then(|key| table.remove(&key)).is_some()
        || table.iter_mut().any(|(_, value)| remove_below(value.get_mut(), at))
}

fn remove_below(value: &mut DeValue<'_>, at: usize) -> bool {
    match value {
        DeValue::Table(table) => remove(table, at),
        DeValue::Array(items) => items.iter_mut().any(|item| remove_below(item.get_mut(), at)),
        _ => false,
    }
}
