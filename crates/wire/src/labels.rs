//! Labels: metadata items on a node.
//!
//! Grammar: `item[=value][;key[=value]]*` separated by commas, for example `dc=eu, gpu, core;group=group1;master`.
//! Whitespace around delimiters is ignored. An item or key without a value is a flag. Each item may appear only once.

mod usage;

pub use usage::LabelUse;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// Maximum total length of a node's labels. Control nodes store the labels of every worker.
pub const MAX_LABELS_BYTES: usize = 1024;

/// The labels of one node. Stored as a string with sorted items and keys, because maps would use twenty times the
/// memory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Labels(Box<str>);

/// An error from parsing or merging labels.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// A name or value next to a comma, semicolon or equals sign is empty.
    #[error("labels '{0}': a name or value is empty (write for example `dc=eu, gpu`)")]
    Empty(String),
    /// An item or key appears twice.
    #[error("invalid labels: '{0}' appears twice")]
    Repeated(String),
    /// The labels have this length in bytes, which exceeds `MAX_LABELS_BYTES`.
    #[error("labels are {0} bytes long; the limit is {MAX_LABELS_BYTES}")]
    TooLong(usize),
}

impl Labels {
    /// The argument of `node label` that gives a label the value which it has here, or removes it.
    pub fn edit_for(&self, name: &str) -> String {
        match self.get(name) {
            Some(Some(value)) => format!("{name}={value}"),
            Some(None) => name.to_owned(),
            None => format!("{name}-"),
        }
    }

    /// Whether `text` is the name of a single label, without a value or key.
    pub fn is_name(text: &str) -> bool {
        text.parse::<Self>().is_ok_and(|labels| labels.items().eq([text]))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The length of their text in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The names of all labels, without their values and `;key` parts.
    pub fn items(&self) -> impl Iterator<Item = &str> {
        self.0
            .split(", ")
            .filter_map(|item| item.split(';').map(split_name_value).next())
            .map(|(name, _)| name)
            .filter(|name| !name.is_empty())
    }

    /// The `arch` and `os` labels of this binary.
    pub fn platform() -> Self {
        Self(format!("arch={}, os={}", std::env::consts::ARCH, std::env::consts::OS).into())
    }

    /// Every name that [`Labels::get`] accepts, with its value.
    pub fn pairs(&self) -> impl Iterator<Item = (String, Option<&str>)> {
        self.0.split(", ").filter_map(|item| parse_item(item).ok()).flat_map(|(name, Item { value, keys })| {
            let keys = keys.into_iter().map(move |(key, value)| (format!("{name};{key}"), value));
            [(name.to_owned(), value)].into_iter().chain(keys)
        })
    }

    /// Looks up `item` or `item;key`. Returns `None` if the label is absent, and `Some(None)` if it is a flag.
    pub fn get(&self, name: &str) -> Option<Option<&str>> {
        let (item, key) = match name.split_once(';') {
            Some((item, key)) => (item, Some(key)),
            None => (name, None),
        };
        if item.is_empty() {
            return None;
        }
        // The placer calls this for every task. Splitting at a character avoids the setup of a substring search.
        self.0.split(',').map(str::trim_ascii_start).filter(|text| text.starts_with(item)).find_map(|text| {
            let mut parts = text.split(';').map(split_name_value);
            let (_, value) = parts.next().filter(|(found, _)| *found == item)?;
            match key {
                None => Some(value),
                Some(key) => parts.find(|(found, _)| *found == key).map(|(_, value)| value),
            }
        })
    }

    /// Returns a copy without the `removed` items, and with the items of `set` added or overwritten. An overwritten
    /// item retains its other keys.
    ///
    /// # Errors
    /// Returns [`LabelError::TooLong`] if the result exceeds the limit.
    pub fn with_changes(&self, set: &Self, removed: &[String]) -> Result<Self, LabelError> {
        let labels = self.merged(set, removed);
        if labels.0.len() > MAX_LABELS_BYTES { Err(LabelError::TooLong(labels.0.len())) } else { Ok(labels) }
    }

    /// Like [`Labels::with_changes`], but without the length limit. The result is for display only.
    pub fn merged(&self, set: &Self, removed: &[String]) -> Self {
        let mut items: BTreeMap<&str, Item<'_>> = self.0.split(", ").filter_map(|item| parse_item(item).ok()).collect();
        items.retain(|name, _| removed.iter().all(|removed| removed != name));
        for (name, item) in set.0.split(", ").filter_map(|item| parse_item(item).ok()) {
            let existing = items.entry(name).or_default();
            existing.value = item.value;
            existing.keys.extend(item.keys);
        }
        Self::from_items(items)
    }

    /// The text of one label with its keys, such as `core;group=a`. It is empty if the label is absent.
    pub fn item(&self, name: &str) -> &str {
        self.0.split(", ").find(|text| text.split(['=', ';']).next() == Some(name)).unwrap_or_default()
    }

    /// Returns a copy in which each named label has this text of [`Labels::item`].
    pub fn with_items<'a>(&'a self, replacements: impl IntoIterator<Item = (&'a String, &'a String)>) -> Self {
        let mut items: BTreeMap<&str, Item<'_>> = self.0.split(", ").filter_map(|item| parse_item(item).ok()).collect();
        for (name, text) in replacements {
            items.remove(name.as_str());
            items.extend(parse_item(text));
        }
        Self::from_items(items)
    }

    /// The names of the labels that differ in `other`, or that only one of both has.
    pub fn changed_items(&self, other: &Self) -> BTreeSet<String> {
        let names = self.items().chain(other.items());
        names.filter(|name| self.item(name) != other.item(name)).map(str::to_owned).collect()
    }

    fn from_items(items: BTreeMap<&str, Item<'_>>) -> Self {
        let mut text = String::new();
        for (name, Item { value, keys }) in items {
            text.extend([if text.is_empty() { "" } else { ", " }, name]);
            text.extend(value.into_iter().flat_map(|value| ["=", value]));
            for (key, value) in keys {
                text.extend([";", key]);
                text.extend(value.into_iter().flat_map(|value| ["=", value]));
            }
        }
        Self(text.into())
    }
}

impl FromStr for Labels {
    type Err = LabelError;

    fn from_str(text: &str) -> Result<Self, LabelError> {
        let check_length =
            |text: &str| if text.len() > MAX_LABELS_BYTES { Err(LabelError::TooLong(text.len())) } else { Ok(()) };
        check_length(text)?;
        let mut items = BTreeMap::new();
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        for item in text.split(',') {
            let (name, item) = parse_item(item)?;
            if items.insert(name, item).is_some() {
                return Err(LabelError::Repeated(name.to_owned()));
            }
        }
        let labels = Self::from_items(items);
        // The normalized form adds a space after each comma, and other nodes must be able to parse it.
        check_length(&labels.0)?;
        Ok(labels)
    }
}

/// Decodes the result of [`Labels::merged`], which may exceed [`MAX_LABELS_BYTES`].
///
/// # Errors
/// If the value is no text.
pub fn deserialize_merged<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Labels>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    Ok(text.map(|text| Labels::from_items(text.split(", ").filter_map(|item| parse_item(item).ok()).collect())))
}

/// One parsed label, `name=value;key=value`, without its name.
#[derive(Default)]
struct Item<'a> {
    /// The label's own value; `None` if the label is a flag.
    value: Option<&'a str>,
    /// The label's `;key=value` parts, by key. A key without a value maps to `None`.
    keys: BTreeMap<&'a str, Option<&'a str>>,
}

fn split_name_value(part: &str) -> (&str, Option<&str>) {
    part.split_once('=').map_or((part, None), |(name, value)| (name.trim(), Some(value.trim())))
}

fn parse_item(item: &str) -> Result<(&str, Item<'_>), LabelError> {
    let mut parts = item.split(';').map(|part| match split_name_value(part.trim()) {
        ("", _) | (_, Some("")) => Err(LabelError::Empty(item.trim().to_owned())),
        pair => Ok(pair),
    });
    let (name, value) = parts.next().transpose()?.unwrap_or_default();
    let mut keys = BTreeMap::new();
    for part in parts {
        let (key, value) = part?;
        if keys.insert(key, value).is_some() {
            return Err(LabelError::Repeated(format!("{name};{key}")));
        }
    }
    Ok((name, Item { value, keys }))
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_items_can_be_put_back() {
        let [old, new] =
            ["core;group=a, gpu, vat=19", "core;group=b, rack=7, vat=19"].map(|it| it.parse::<Labels>().unwrap());
        let changed = old.changed_items(&new);
        assert_eq!(Vec::from_iter(&changed), ["core", "gpu", "rack"]);
        let previous = BTreeMap::from_iter(changed.into_iter().map(|name| (name.clone(), old.item(&name).to_owned())));
        assert_eq!(new.with_items(&previous), old);
    }

    #[test]
    fn merged_labels_beyond_the_limit_are_decoded() {
        let [configured, set] =
            ["a", "b"].map(|name| format!("{name}={}", "x".repeat(1000)).parse::<Labels>().unwrap());
        let merged = configured.merged(&set, &[]);
        assert_eq!(deserialize_merged(serde_json::to_value(&merged).unwrap()).unwrap(), Some(merged));
    }

    #[test]
    fn parses_valid_labels_and_rejects_invalid_ones() {
        let labels: Labels = " core ; master;group = group1,dc = eu, gpu ".parse().unwrap();
        assert_eq!(labels.to_string(), "core;group=group1;master, dc=eu, gpu");
        assert_eq!(labels.items().collect::<Vec<_>>(), ["core", "dc", "gpu"]);
        assert_eq!(
            (labels.get("dc"), labels.get("gpu"), labels.get("core")),
            (Some(Some("eu")), Some(None), Some(None))
        );
        assert_eq!((labels.get("core;group"), labels.get("core;master")), (Some(Some("group1")), Some(None)));
        assert!(["", "eu", "dc=eu", "core;", "core;x", "group"].iter().all(|name| labels.get(name).is_none()));
        assert_eq!("".parse(), Ok(Labels::default()));
        assert!(Labels::default().get("").is_none() && Labels::default().items().next().is_none());
        for invalid in ["a,", "a;", ";k=v", "=v", "a=", "a;=v", "a;k=", "a,a", "a=1,a=2", "a;k=1;k=2"] {
            assert!(invalid.parse::<Labels>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn labels_are_set_and_removed() {
        let labels = |text: &str| text.parse::<Labels>().unwrap();
        let before = labels("dc=eu, gpu, core;group=a");
        let after = before.with_changes(&labels("dc=us, rack=7, core=1"), &["gpu".to_owned()]);
        assert_eq!(after, Ok(labels("core=1;group=a, dc=us, rack=7")));
        assert_eq!(Labels::default().with_changes(&before, &[]), Ok(before));
        let long = labels(&format!("a={}", "x".repeat(MAX_LABELS_BYTES - 2)));
        assert!(long.with_changes(&labels("b"), &[]).is_err());
    }

    #[test]
    fn length_limit_applies_to_the_normalized_form() {
        let items: Vec<String> = (0..MAX_LABELS_BYTES / 6).map(|number| format!("i{number:04}")).collect();
        assert_eq!(items.join(",").parse::<Labels>(), Err(LabelError::TooLong(items.len() * 7 - 2)));
        let longest: Labels = items[..MAX_LABELS_BYTES / 7].join(",").parse().unwrap();
        assert_eq!(longest.to_string().parse(), Ok(longest));
    }
}
