//! Webhooks: where events are posted, and how far each delivery has come. The leader does the posting.

use crate::outcome::{At, Outcome, Reply};
use crate::secrets::Sealed;
use imbl::OrdMap;
use longshore_wire::app::check_name;
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Most webhooks of a cluster. For each, the leader reads every event and may buffer a megabyte.
const MAX_WEBHOOKS: usize = 32;

/// A webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Webhook {
    /// Its name.
    pub name: String,
    /// Random. Tells it from an earlier webhook with the same name.
    pub id: u64,
    /// Where messages go.
    pub target: StoredTarget,
    /// Patterns of event kinds; empty for all.
    pub kinds: Vec<String>,
    /// When it was added, in Unix milliseconds. Set by apply.
    pub created_ms: u64,
    /// How far it has come. Set by apply.
    pub delivery: Delivery,
}

/// A [`WebhookTarget`] as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum StoredTarget {
    /// Added below feature level 6. The leader seals it when the level has risen.
    Plain(WebhookTarget),
    /// Encoded, and sealed with the key of secrets.
    Sealed(Sealed),
}

/// The confidential part of a webhook. `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookTarget {
    /// The receiver's URL.
    pub url: String,
    /// The signing key.
    pub key: [u8; 32],
}

/// The progress of a webhook. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Every event up to this id was delivered, filtered out, or reported as missing.
    pub cursor: u64,
    /// When the receiver last accepted a message.
    pub delivered_ms: Option<u64>,
    /// When a message last reported a gap.
    pub gap_ms: Option<u64>,
    /// Since when attempts fail.
    pub failing_ms: Option<u64>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// A change of the webhooks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WebhookCommand {
    /// Adds one, which gets the events from now on.
    Add(Box<Webhook>),
    /// Removes one by name.
    Remove(String),
    /// The leader's report.
    Progress {
        /// [`Webhook::id`].
        id: u64,
        /// The new progress.
        delivery: Delivery,
    },
    /// Replaces a plain target.
    Seal {
        /// [`Webhook::id`].
        id: u64,
        /// The same target.
        target: Sealed,
    },
}

impl WebhookCommand {
    pub(crate) const fn is_sealed(&self) -> bool {
        match self {
            Self::Add(webhook) => matches!(webhook.target, StoredTarget::Sealed(_)),
            Self::Seal { .. } => true,
            Self::Remove(_) | Self::Progress { .. } => false,
        }
    }
}

/// All webhooks.
#[derive(Debug, Clone, Default)]
pub struct Webhooks(OrdMap<String, Webhook>);

impl Webhooks {
    /// All of them, by name.
    pub fn iter(&self) -> impl Iterator<Item = &Webhook> {
        self.0.values()
    }

    /// The one with this name.
    ///
    /// # Errors
    /// [`Code::NotFound`].
    pub fn find(&self, name: &str) -> Result<&Webhook, Failure> {
        let missing = || format!("there is no webhook '{name:.64}'; see `longshore webhook list`");
        self.0.get(name).ok_or_else(|| Failure::new(Code::NotFound, missing()))
    }

    pub(crate) fn insert(&mut self, webhook: Webhook) {
        self.0.insert(webhook.name.clone(), webhook);
    }

    pub(crate) fn apply(&mut self, at: At, command: &WebhookCommand, last_event: u64) -> Outcome {
        match command {
            WebhookCommand::Add(webhook) => {
                self.check_new(&webhook.name)?;
                let delivery = Delivery { cursor: last_event, ..Delivery::default() };
                self.insert(Webhook { created_ms: at.now_ms, delivery, ..*webhook.clone() });
            }
            WebhookCommand::Remove(name) => {
                self.find(name)?;
                self.0.remove(name);
            }
            WebhookCommand::Seal { id, target } => {
                let found = self.iter().find(|each| each.id == *id).cloned();
                if let Some(webhook) = found {
                    self.insert(Webhook { target: StoredTarget::Sealed(target.clone()), ..webhook });
                }
            }
            WebhookCommand::Progress { id, delivery } => {
                let found = self.iter().find(|each| each.id == *id && each.delivery.cursor <= delivery.cursor).cloned();
                if let Some(webhook) = found {
                    self.insert(Webhook { delivery: delivery.clone(), ..webhook });
                }
            }
        }
        Ok(Reply::Done)
    }

    fn check_new(&self, name: &str) -> Result<(), Failure> {
        // The name is not quoted: with swapped arguments it is the URL.
        let rule = "a webhook's name has 1 to 64 characters a-z 0-9 - _ . and starts with a letter or digit";
        check_name("webhook", name).map_err(|_| Failure::new(Code::Invalid, rule))?;
        if self.0.contains_key(name) {
            return Err(Failure::new(Code::Conflict, format!("webhook '{name}' already exists; remove it first")));
        }
        if self.0.len() >= MAX_WEBHOOKS {
            return Err(Failure::new(Code::Conflict, format!("a cluster has at most {MAX_WEBHOOKS} webhooks")));
        }
        Ok(())
    }
}

impl fmt::Debug for WebhookTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookTarget").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: At = At { index: 1, now_ms: 1, room: 0 };

    fn add(name: &str, id: u64) -> WebhookCommand {
        let target = StoredTarget::Plain(WebhookTarget { url: "http://localhost/hidden".to_owned(), key: [7; 32] });
        let (name, delivery) = (name.to_owned(), Delivery::default());
        WebhookCommand::Add(Box::new(Webhook { name, id, target, kinds: Vec::new(), created_ms: 0, delivery }))
    }

    #[test]
    fn a_late_report_moves_neither_a_cursor_back_nor_a_successor() {
        let mut all = Webhooks::default();
        let progress =
            |id, cursor| WebhookCommand::Progress { id, delivery: Delivery { cursor, ..Delivery::default() } };
        let remove = WebhookCommand::Remove("a".to_owned());
        let cursors =
            [add("a", 1), progress(1, 9), progress(1, 7), remove, add("a", 2), progress(1, 20)].map(|command| {
                all.apply(AT, &command, 5).unwrap();
                all.find("a").ok().map(|webhook| webhook.delivery.cursor)
            });
        assert_eq!(cursors, [Some(5), Some(9), Some(9), None, Some(5), Some(5)]);
    }

    #[test]
    fn a_plain_target_is_stored_as_at_level_5() {
        use longshore_wire::{decode, encode};
        let old = WebhookTarget { url: "http://localhost/".to_owned(), key: [200; 32] };
        assert_eq!(encode(&StoredTarget::Plain(old.clone())), encode(&old));
        for target in [StoredTarget::Plain(old), StoredTarget::Sealed(Sealed { key: u64::MAX, bytes: vec![1, 2] })] {
            assert_eq!(decode::<StoredTarget>(&encode(&target)).unwrap(), target);
        }
    }

    #[test]
    fn the_number_of_webhooks_is_limited() {
        let mut all = Webhooks::default();
        let added = (0..100).filter(|id| all.apply(AT, &add(&id.to_string(), *id), 0).is_ok());
        assert_eq!(added.count(), MAX_WEBHOOKS);
    }

    #[test]
    fn debug_hides_the_url_and_the_key() {
        let text = format!("{:?}", add("a", 1));
        assert!(!text.contains("hidden") && !text.contains('7'), "{text}");
    }
}
