//! Removes keys that this release does not know from a configuration file's text.

use toml::de::{DeTable, DeValue, Deserializer};

/// Whether the error is about an unknown key. serde and toml report that only as text.
pub(super) fn is_unknown_key(error: &toml::de::Error) -> bool {
    error.message().starts_with("unknown field")
}

/// Returns the document without the key whose name starts at byte `offset`, or `None` if there is no such key.
pub(super) fn remove_key(text: &str, offset: usize) -> Option<String> {
    let mut document = DeTable::parse(text).ok()?;
    if !remove_from_table(document.get_mut(), offset) {
        return None;
    }
    let remaining: toml::Table = serde::Deserialize::deserialize(Deserializer::from(document)).ok()?;
    Some(remaining.to_string())
}

/// Removes the key whose name starts at byte `offset`, at any depth. Returns whether the key was found.
fn remove_from_table(table: &mut DeTable<'_>, offset: usize) -> bool {
    if let Some(key) = table.keys().find(|key| key.span().start == offset).cloned()
        && table.remove(&key).is_some()
    {
        return true;
    }
    table.iter_mut().any(|(_, value)| remove_from_value(value.get_mut(), offset))
}

/// Removes the key whose name starts at byte `offset` from the tables in `value`. Returns whether the key was found.
fn remove_from_value(value: &mut DeValue<'_>, offset: usize) -> bool {
    match value {
        DeValue::Table(table) => remove_from_table(table, offset),
        DeValue::Array(items) => items.iter_mut().any(|item| remove_from_value(item.get_mut(), offset)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_key_is_distinguished_from_other_errors() {
        let check = |text| is_unknown_key(&toml::from_str::<crate::Config>(text).err().unwrap());
        assert!(check("[node]\nno_such_key = 1"));
        assert!(!check("[node]\ndata_dir = 1"));
        assert!(!check("[node"));
    }
}
