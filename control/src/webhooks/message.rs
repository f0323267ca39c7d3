//! The body of a webhook request.
//!
//! Every receiver gets the same documented fields. Chat tools each display another field, and reject some fields of the
//! others, so the URL decides which display fields are added.

use super::batch::{Batch, Gap};
use super::service::Service;
use super::text::{self, Summary};
use longshore_state::Event;
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The size limit of Teams. It may answer a larger request with a success status, and display nothing.
const MAX_TEAMS_BODY_BYTES: usize = 28_000;

/// A message for a webhook.
#[derive(Debug)]
pub(crate) struct Message {
    /// The value of the `webhook-id` header.
    pub(super) id: String,
    /// The encoded [`Payload`].
    payload: Vec<u8>,
    summary: Summary,
    event_count: usize,
}

/// The fields that every receiver gets.
#[derive(Serialize)]
struct Payload<'a> {
    /// The summary, which Slack and Mattermost display.
    text: String,
    cluster: &'a str,
    webhook: &'a str,
    /// Whether this is a test message.
    test: bool,
    gap: Option<Gap>,
    events: &'a [Event],
}

impl Message {
    /// Builds the message for a batch. Its id depends only on the content, so a new leader resends it with the same id.
    pub(crate) fn from_batch(cluster: &str, webhook: &str, batch: &Batch) -> Self {
        Self::new(cluster, webhook, text::summarize(cluster, batch), batch.gap, &batch.events)
    }

    /// Builds the message that takes the place of a refused event. It has none of the event's content, because any
    /// part may be what the receiver refuses. Its gap covers the event, and the `gap` of the refused message.
    pub(crate) fn refusal_notice(cluster: &str, webhook: &str, event_id: u64, gap: Option<Gap>, reason: &str) -> Self {
        let after = event_id - 1;
        let lines = [
            format!("cluster {cluster}: the receiver of webhook {webhook} refused event {event_id}: {reason}"),
            format!("see longshore events --after {after}"),
        ];
        let summary = Summary::new("an event may be missing here", &lines);
        let own = Gap { after, before: event_id + 1 };
        let gap = gap.map_or(own, |gap| Gap { after: gap.after.min(own.after), before: gap.before.max(own.before) });
        Self::new(cluster, webhook, summary, Some(gap), &[])
    }

    /// Builds the message that `webhook test` sends.
    pub(crate) fn test(cluster: &str, webhook: &str) -> Self {
        let summary = Summary::new("test message", &[format!("cluster {cluster}: webhook {webhook} works")]);
        let text = summary.markdown();
        Self::without_events(summary, &Payload { text, cluster, webhook, test: true, gap: None, events: &[] })
    }

    pub(crate) fn heartbeat(cluster: &str, webhook: &str) -> Self {
        let summary = Summary::new("heartbeat", &[format!("cluster {cluster} is watching for problems")]);
        let text = summary.markdown();
        Self::without_events(summary, &Payload { text, cluster, webhook, test: false, gap: None, events: &[] })
    }

    pub(super) const fn has_no_events(&self) -> bool {
        self.event_count == 0
    }

    /// Its id is random, because a receiver must not take it for a repetition.
    fn without_events(summary: Summary, payload: &Payload) -> Self {
        Self { id: format!("msg_{:032x}", rand::random::<u128>()), payload: encode(payload), summary, event_count: 0 }
    }

    /// The size of the body in bytes, without the display fields.
    pub(crate) const fn size(&self) -> usize {
        self.payload.len()
    }

    /// Whether the message has several events, and is too large for a receiver of this kind.
    pub(super) fn must_be_split(&self, service: Service) -> bool {
        service == Service::Teams && self.event_count > 1 && self.body(service).len() > MAX_TEAMS_BODY_BYTES
    }

    /// Returns the JSON body for a receiver of this kind.
    pub(super) fn body(&self, service: Service) -> Vec<u8> {
        let content = self.summary.markdown();
        let no_mentions = json!({"parse": []});
        let display_fields = match service {
            Service::Slack => return self.payload.clone(),
            Service::Discord => json!({"content": content, "allowed_mentions": no_mentions}),
            Service::Teams => json!({"type": "message", "attachments": [self.card()]}),
            // This may be a relay to any chat tool. `type` is left out, because Mattermost rejects it.
            Service::Unknown => {
                json!({"content": content, "allowed_mentions": no_mentions, "attachments": [self.card()]})
            }
        };
        // Joins the two objects, without encoding the events again.
        let body = [&self.payload[..self.payload.len() - 1], b",", &encode(&display_fields)[1..]].concat();
        if service == Service::Teams && self.event_count == 1 && body.len() > MAX_TEAMS_BODY_BYTES {
            return without_worker_lists(body);
        }
        body
    }

    fn new(cluster: &str, webhook: &str, summary: Summary, gap: Option<Gap>, events: &[Event]) -> Self {
        let payload = encode(&Payload { text: summary.markdown(), cluster, webhook, test: false, gap, events });
        let hash = longshore_wire::Digest(Sha256::digest(&payload).into()).to_string();
        Self { id: format!("msg_{hash:.32}"), payload, summary, event_count: events.len() }
    }

    /// Returns the summary as an Adaptive Card. Untrusted text is in `TextRun`s, which do not interpret Markdown.
    fn card(&self) -> Value {
        let Summary { headline, lines } = &self.summary;
        let mut body = vec![json!({"type": "TextBlock", "text": headline, "weight": "Bolder", "wrap": true})];
        body.extend(lines.iter().map(|line| {
            let run = json!({"type": "TextRun", "text": line, "fontType": "Monospace"});
            json!({"type": "RichTextBlock", "spacing": "None", "inlines": [run]})
        }));
        let card = json!({"type": "AdaptiveCard", "version": "1.2", "body": body, "msteams": {"width": "Full"}});
        json!({"contentType": "application/vnd.microsoft.card.adaptive", "content": card})
    }
}

/// Shortens the body of a single event, which can be large only because it lists thousands of workers.
fn without_worker_lists(body: Vec<u8>) -> Vec<u8> {
    let Ok(mut message) = serde_json::from_slice::<Value>(&body) else { return body };
    if let Some(event) = message["events"][0].as_object_mut() {
        event.retain(|field, _| field != "nodes" && field != "node_ids");
    }
    encode(&message)
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("JSON encoding cannot fail, because all map keys are strings")
}

#[cfg(test)]
mod tests {
    use super::super::batch::tests::event;
    use super::*;

    fn body(service: Service) -> Value {
        let mut batch = Batch::new(0);
        batch.fill(&[], [event(1, "exec", "[a](http://b) @all")].into_iter(), 1);
        serde_json::from_slice(&Message::from_batch("c", "ops", &batch).body(service)).unwrap()
    }

    #[test]
    fn each_service_gets_the_fields_that_it_displays_and_none_that_it_rejects() {
        let expected = [
            (Service::Slack, ""),
            (Service::Discord, "content allowed_mentions"),
            (Service::Teams, "type attachments"),
            (Service::Unknown, "content allowed_mentions attachments"),
        ];
        for (service, fields) in expected {
            let body = body(service);
            let present = ["type", "content", "allowed_mentions", "attachments"].map(|name| (name, body.get(name)));
            let present = Vec::from_iter(present.into_iter().filter_map(|(name, value)| value.and(Some(name))));
            assert_eq!(present.join(" "), fields, "{service:?}");
            assert_eq!(body["events"][0]["text"], "exec [a](http://b) @all");
        }
        let discord = body(Service::Discord);
        assert_eq!((&discord["content"], &discord["allowed_mentions"]), (&discord["text"], &json!({"parse": []})));
    }

    #[test]
    fn only_teams_needs_a_large_message_split() {
        let mut batch = Batch::new(0);
        batch.fill(&[], (1..=300).map(|id| event(id, "node.lost", "a")), 300);
        let message = Message::from_batch("c", "ops", &batch);
        assert!(message.must_be_split(Service::Teams) && !message.must_be_split(Service::Unknown));
        assert!(!Message::from_batch("c", "ops", &batch.split()[0]).must_be_split(Service::Teams));
    }

    #[test]
    fn problem_of_thousands_of_workers_fits_into_a_message_for_teams() {
        let mut outage = event(1, "problem.opened", "a");
        outage.details.insert("nodes".to_owned(), json!(vec!["a-worker"; 5000]));
        let mut batch = Batch::new(0);
        batch.fill(&[], [outage].into_iter(), 1);
        let message = Message::from_batch("c", "ops", &batch);
        assert!(message.body(Service::Teams).len() < MAX_TEAMS_BODY_BYTES);
        assert!(message.body(Service::Unknown).len() > 50_000);
    }

    #[test]
    fn card_has_untrusted_text_only_where_markdown_is_not_interpreted() {
        let blocks = &body(Service::Teams)["attachments"][0]["content"]["body"];
        assert_eq!(blocks[0]["text"], "Longshore: 1 event");
        let run = &blocks[2]["inlines"][0];
        assert_eq!(run["type"], "TextRun");
        assert_eq!(run["text"], "2030-01-01T00:00:00Z exec [a](http://b) ＠all");
    }
}
