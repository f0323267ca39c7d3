//! The narrow rights that a flow can declare on topics and keys.

use crate::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Below this prefix of an app's keys, each site has a prefix of its own.
const SITES_PREFIX: &str = "sites/";

/// An operation on a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicRight {
    Append,
    /// Read records, and describe the topic with all its groups.
    Read,
    /// Create, describe and move a consumer group.
    Commit,
}

impl TopicRight {
    pub const ALL: [Self; 3] = [Self::Append, Self::Read, Self::Commit];

    /// The refusal of a call that needs this right. `subject` names what lacks it, such as "version 2 of the flow".
    pub fn missing(self, topic: &str, subject: &str) -> Failure {
        let message = format!(
            "{subject} lacks the right '{self}' on topic '{topic:.80}'; grant it under `topics` in app.toml, and upgrade the flow"
        );
        Failure::new(Code::Forbidden, message)
    }
}

impl fmt::Display for TopicRight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Which of its app's keys a flow may use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyScope {
    /// All of them.
    #[default]
    App,
    /// See [`SiteKeys`].
    Site,
}

/// The keys of a task with [`KeyScope::Site`]. It writes only below `sites/SITE/`, and reads that and all keys outside
/// `sites/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteKeys {
    /// The prefix of all sites.
    root: String,
    /// The prefix of the task's site; `None` if its worker has no site.
    own: Option<String>,
}

impl SiteKeys {
    /// `app_prefix` precedes every key that the other methods get.
    pub fn new(app_prefix: &str, site: Option<&str>) -> Self {
        let root = format!("{app_prefix}{SITES_PREFIX}");
        // The keys of a site `a/b` would be among those of the site `a`.
        let own = site.filter(|site| !site.contains('/')).map(|site| format!("{root}{site}/"));
        Self { root, own }
    }

    pub fn can_read(&self, key: &str) -> bool {
        !key.starts_with(&self.root) || self.can_write(key)
    }

    pub fn can_write(&self, key: &str) -> bool {
        self.own.as_ref().is_some_and(|own| key.starts_with(own))
    }

    /// Whether any key with this prefix is readable.
    pub fn can_list(&self, prefix: &str) -> bool {
        self.can_read(prefix) || self.own.as_ref().is_some_and(|own| own.starts_with(prefix))
    }

    /// Returns the lowest readable key after `hidden`, a key of another site.
    pub fn next_readable(&self, hidden: &str) -> String {
        match &self.own {
            Some(own) if hidden < own.as_str() => own.clone(),
            // In byte order, '0' follows '/'.
            _ => format!("{}0", &self.root[..self.root.len() - 1]),
        }
    }

    /// The refusal of a call that needs `right`, "read" or "write", on `key`.
    pub fn missing(&self, right: &str, key: &str) -> Failure {
        let app_prefix = &self.root[..self.root.len() - SITES_PREFIX.len()];
        let key = key.strip_prefix(app_prefix).unwrap_or(key);
        let reason = match &self.own {
            Some(own) => format!("it writes only below '{}', and reads no other site's keys", &own[app_prefix.len()..]),
            None => "its worker has no site; give that its own credential, and run `longshore node label NODE site=NAME` with a name without '/'".to_owned(),
        };
        let message =
            format!("the flow lacks the right to {right} key '{key:.80}': it has keys = \"site\", and {reason}");
        Failure::new(Code::Forbidden, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_writes_its_own_keys_and_reads_no_other_sites() {
        let keys = SiteKeys::new("", Some("ulm"));
        for (key, expected) in [
            ("sites/ulm/a", [true, true, true]),
            ("prices", [false, true, true]),
            ("sites", [false, true, true]),
            ("sites/", [false, false, true]),
            ("sites/ulm", [false, false, true]),
            ("sites/ulm2/a", [false, false, false]),
            ("sites/bonn/", [false, false, false]),
        ] {
            assert_eq!([keys.can_write(key), keys.can_read(key), keys.can_list(key)], expected, "{key}");
        }
        assert_eq!(["sites/bonn/a", "sites/ulm2/a"].map(|key| keys.next_readable(key)), ["sites/ulm/", "sites0"]);
        for site in [None, Some("ulm/a")] {
            assert!(!SiteKeys::new("", site).can_read("sites/ulm/a/b"));
        }
    }
}
