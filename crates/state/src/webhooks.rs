//! Webhooks: their targets, and which events each has been sent. The leader sends the requests.

use crate::event::kind_matches;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::secrets::Sealed;
use imbl::OrdMap;
use longshore_wire::app::check_name;
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum number of webhooks. Kept small because, for each webhook, the leader reads every event and may buffer a
/// megabyte.
const MAX_WEBHOOKS: usize = 32;

/// The kind with which a webhook gets heartbeats instead of events.
pub const HEARTBEAT_KIND: &str = "heartbeat";

/// A URL to which the leader posts events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Webhook {
    pub name: String,
    /// A random id that distinguishes this webhook from an earlier one with the same name.
    pub id: u64,
    /// The receiver's URL and the signing key.
    pub target: StoredTarget,
    /// The patterns of the event kinds to send; empty for all kinds.
    pub kinds: Vec<String>,
    /// Creation time in Unix milliseconds. Set by apply.
    pub created_ms: u64,
    /// The lineage of the token that has added it. Set by apply, from feature level 12.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub made_by: Vec<String>,
    /// Which events have been sent. Set by apply.
    #[serde(rename = "delivery")]
    pub progress: WebhookProgress,
}

/// A [`WebhookTarget`] as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum StoredTarget {
    /// The unencrypted target of a webhook that was added below feature level 6. The leader encrypts it once the level
    /// has risen.
    Plain(WebhookTarget),
    /// The target, encrypted with the same key as secrets.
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

/// How far a webhook has been sent its events. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookProgress {
    /// Every event up to this id was sent, filtered out, or reported as missing.
    pub cursor: u64,
    /// When the receiver last accepted a message.
    #[serde(rename = "delivered_ms")]
    pub sent_ms: Option<u64>,
    /// When a message last reported a gap.
    pub gap_ms: Option<u64>,
    /// When the current series of failed attempts started.
    pub failing_ms: Option<u64>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// When the receiver answered that the webhook is gone. Nothing is sent while this is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_ms: Option<u64>,
}

impl Webhook {
    pub fn is_heartbeat(&self) -> bool {
        self.kinds == [HEARTBEAT_KIND]
    }
}

impl WebhookProgress {
    /// Returns the progress of a stopped webhook whose receiver works again.
    #[must_use]
    pub fn resumed(&self) -> Self {
        Self { stopped_ms: None, failing_ms: None, error: None, ..self.clone() }
    }
}

/// A Raft command that changes the webhooks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WebhookCommand {
    /// Adds a webhook, which receives all later events.
    Add(Box<Webhook>),
    /// Removes a webhook by name.
    Remove(String),
    /// Records the leader's progress.
    Progress {
        /// The id of the webhook.
        id: u64,
        #[serde(rename = "delivery")]
        progress: WebhookProgress,
    },
    /// Replaces a webhook's unencrypted URL and signing key with their encrypted form.
    Seal {
        /// The id of the webhook.
        id: u64,
        target: Sealed,
    },
}

impl WebhookCommand {
    /// Whether the command stops a webhook.
    pub(crate) const fn is_stop(&self) -> bool {
        matches!(self, Self::Progress { progress: WebhookProgress { stopped_ms: Some(_), .. }, .. })
    }

    /// Whether the command carries an encrypted webhook target.
    pub(crate) const fn is_sealed(&self) -> bool {
        match self {
            Self::Add(webhook) => matches!(webhook.target, StoredTarget::Sealed(_)),
            Self::Seal { .. } => true,
            Self::Remove(_) | Self::Progress { .. } => false,
        }
    }
}

/// All webhooks, keyed by name.
#[derive(Debug, Clone, Default)]
pub struct Webhooks(OrdMap<String, Webhook>);

impl Webhooks {
    /// Since when no webhook for critical problems works, in Unix milliseconds. `None` if one does, or if there is none.
    pub fn alerts_failing_since_ms(&self) -> Option<u64> {
        let takes_alerts =
            |it: &&Webhook| it.kinds.is_empty() || it.kinds.iter().any(|kind| kind_matches(kind, "problem.opened"));
        let since_ms = self.iter().filter(takes_alerts).map(|it| it.progress.failing_ms.or(it.progress.stopped_ms));
        since_ms.collect::<Option<Vec<u64>>>()?.into_iter().max()
    }

    /// Iterates over all webhooks in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Webhook> {
        self.0.values()
    }

    /// Looks up a webhook by name.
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

    /// Applies a webhook command. A new webhook receives the events after the id `last_event`.
    pub(crate) fn apply(&mut self, ctx: ApplyContext, command: &WebhookCommand, last_event: u64) -> Outcome {
        match command {
            WebhookCommand::Add(webhook) => {
                self.check_new(&webhook.name)?;
                let progress = WebhookProgress { cursor: last_event, ..WebhookProgress::default() };
                self.insert(Webhook { created_ms: ctx.now_ms, progress, ..*webhook.clone() });
            }
            WebhookCommand::Remove(name) => {
                self.find(name)?;
                self.0.remove(name);
            }
            WebhookCommand::Seal { id, target } => {
                let found = self.iter().find(|webhook| webhook.id == *id).cloned();
                if let Some(webhook) = found {
                    self.insert(Webhook { target: StoredTarget::Sealed(target.clone()), ..webhook });
                }
            }
            WebhookCommand::Progress { id, progress } => {
                let found = self
                    .iter()
                    .find(|webhook| webhook.id == *id && webhook.progress.cursor <= progress.cursor)
                    .cloned();
                if let Some(webhook) = found {
                    self.insert(Webhook { progress: progress.clone(), ..webhook });
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Checks that a new webhook's name is valid and unused, and that the limit on webhooks is not reached.
    fn check_new(&self, name: &str) -> Result<(), Failure> {
        // The message must not quote the name: if the operator swapped the arguments, it is the confidential URL.
        let rule =
            "a webhook name must have 1 to 64 characters (a-z, 0-9, '-', '_' or '.') and start with a letter or digit";
        check_name("webhook", name).map_err(|_| Failure::new(Code::Invalid, rule))?;
        if self.0.contains_key(name) {
            return Err(Failure::new(Code::Conflict, format!("webhook '{name}' already exists; remove it first")));
        }
        if self.0.len() >= MAX_WEBHOOKS {
            return Err(Failure::new(Code::Conflict, format!("a cluster can have at most {MAX_WEBHOOKS} webhooks")));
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

    /// The log index and time at which the tests apply their commands.
    const CONTEXT: ApplyContext = ApplyContext { index: 1, now_ms: 1, reply_budget: 0 };

    /// Builds the command that adds a webhook with this name and id, and an unencrypted target.
    fn add(name: &str, id: u64) -> WebhookCommand {
        let target = StoredTarget::Plain(WebhookTarget { url: "http://localhost/hidden".to_owned(), key: [7; 32] });
        let name = name.to_owned();
        let progress = WebhookProgress::default();
        WebhookCommand::Add(Box::new(Webhook {
            name,
            id,
            target,
            kinds: Vec::new(),
            created_ms: 0,
            made_by: Vec::new(),
            progress,
        }))
    }

    #[test]
    fn stale_progress_neither_rewinds_cursor_nor_affects_recreated_webhook() {
        let mut webhooks = Webhooks::default();
        let advance = |id, cursor| WebhookCommand::Progress {
            id,
            progress: WebhookProgress { cursor, ..WebhookProgress::default() },
        };
        let remove = WebhookCommand::Remove("a".to_owned());
        let cursors = [add("a", 1), advance(1, 9), advance(1, 7), remove, add("a", 2), advance(1, 20)].map(|command| {
            webhooks.apply(CONTEXT, &command, 5).unwrap();
            webhooks.find("a").ok().map(|webhook| webhook.progress.cursor)
        });
        assert_eq!(cursors, [Some(5), Some(9), Some(9), None, Some(5), Some(5)]);
    }

    #[test]
    fn plain_target_keeps_level_5_encoding() {
        use longshore_wire::{decode, encode};
        let old = WebhookTarget { url: "http://localhost/".to_owned(), key: [200; 32] };
        assert_eq!(encode(&StoredTarget::Plain(old.clone())), encode(&old));
        for target in [StoredTarget::Plain(old), StoredTarget::Sealed(Sealed { key: u64::MAX, bytes: vec![1, 2] })] {
            assert_eq!(decode::<StoredTarget>(&encode(&target)).unwrap(), target);
        }
    }

    #[test]
    fn number_of_webhooks_is_limited() {
        let mut webhooks = Webhooks::default();
        let added = (0..100).filter(|id| webhooks.apply(CONTEXT, &add(&id.to_string(), *id), 0).is_ok());
        assert_eq!(added.count(), MAX_WEBHOOKS);
    }

    #[test]
    fn debug_output_omits_url_and_key() {
        let text = format!("{:?}", add("a", 1));
        assert!(!text.contains("hidden") && !text.contains('7'), "{text}");
    }
}
