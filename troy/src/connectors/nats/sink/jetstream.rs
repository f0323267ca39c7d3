//! The JetStream sink. Each message has its id in its reply subject, so responses can arrive in any order.
//!
//! The sink never sends `Nats-Expected-Stream`. Many server versions store that header and check it again in mirrors
//! and sourced streams, which then stall. It checks the stream's name in the response instead.

use super::{has_wildcard, mark_connected};
use crate::connectors::nats::Nats;
use crate::connectors::nats::connection::{Connection, denial_error};
use crate::connectors::shared::broker::Publishes;
use crate::hub::{Context, Delivery, Retry};
use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::{self, ErrorCode};
use async_nats::{Message, StatusCode, Subject, Subscriber};
use futures_util::StreamExt;
use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::future::pending;
use std::time::Duration;
use tokio::time::sleep;

const MAX_IN_FLIGHT: usize = 1024;
/// The errors that are caused by the message itself.
const INVALID_MESSAGE_ERRORS: [ErrorCode; 7] = [
    ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM,
    ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM,
    ErrorCode::STREAM_NOT_MATCH,
    ErrorCode::STREAM_ROLLUP_FAILED,
    ErrorCode::STREAM_WRONG_LAST_MESSAGE_ID,
    ErrorCode::STREAM_WRONG_LAST_SEQUENCE,
    ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT,
];
const BAD_REQUEST: usize = 400;
/// During an outage, how often the sink checks whether messages without a response were given up on.
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes on one connection.
pub(super) struct Sink<'a> {
    nats: &'a Nats,
    context: Context<'a>,
    connection: &'a Connection,
    stream: &'a str,
    /// The prefix of the reply subjects.
    inbox: String,
    publishes: Publishes<'a, Subject>,
    /// The ids of the messages that the stream cannot store now. They stay in flight, so that they are resent in order.
    deferred: RefCell<HashSet<u64>>,
}

/// Why a message is not in the stream.
#[derive(Debug)]
enum Failure {
    Invalid(anyhow::Error),
    Refused(anyhow::Error),
    /// No stream takes the subject, or the stream has no leader.
    NoStream(anyhow::Error),
    /// The stream or the account is full, or JetStream has an internal error.
    Unavailable(anyhow::Error),
}

impl<'a> Sink<'a> {
    pub(super) fn new(nats: &'a Nats, context: Context<'a>, connection: &'a Connection, stream: &'a str) -> Self {
        let inbox = connection.client.new_inbox();
        let publishes = Publishes::new(context, connection.traffic());
        Self { nats, context, connection, stream, inbox, publishes, deferred: RefCell::default() }
    }

    /// Publishes input events until the input queue closes. `has_stalled` is whether the previous connection stalled
    /// and nothing was stored since.
    pub(super) async fn run(&self, retry: &mut Retry<'_>, has_stalled: &Cell<bool>) -> Result<()> {
        self.check_subject().await?;
        let replies = self.connection.client.subscribe(format!("{}.*", self.inbox)).await?;
        mark_connected(self.context, retry);
        let on_stored = || {
            has_stalled.set(false);
            retry.reset();
        };
        tokio::select! {
            biased;
            Err(error) = self.receive(replies, on_stored) => Err(error),
            result = self.send() => result,
            error = self.publishes.wait_for_stall() => {
                let error = error.context("JetStream does not respond");
                // The server accepts connections, so it may be ignoring these very messages.
                if has_stalled.replace(true) {
                    self.publishes.suspect_all(|published| !self.deferred.borrow().contains(&published.id), &error);
                }
                Err(error)
            }
        }
    }

    /// Fails if the configured subject belongs to another stream. The check is skipped if the user may not ask.
    async fn check_subject(&self) -> Result<()> {
        let Some(subject) = self.nats.config.subject.as_ref().filter(|subject| !has_wildcard(subject)) else {
            return Ok(());
        };
        let api = jetstream::new(self.connection.client.clone());
        let owner = tokio::select! {
            owner = api.stream_by_subject(subject) => owner.ok(),
            _ = self.connection.next_denials() => None,
        };
        let Some(owner) = owner else { return Ok(()) };
        ensure!(owner == self.stream, "subject '{subject}' belongs to stream '{owner}', not '{}'", self.stream);
        Ok(())
    }

    async fn send(&self) -> Result<()> {
        let client = &self.connection.client;
        while let Some((delivery, message)) = self.nats.next_outgoing(self.context, client).await {
            if !self.deferred.borrow().is_empty() {
                self.context.input().requeue(vec![delivery]);
                return pending().await;
            }
            let id = self.publishes.push(delivery, message.bytes, message.subject.clone());
            let reply = format!("{}.{id}", self.inbox);
            client.publish_with_reply_and_headers(message.subject, reply, message.headers, message.payload).await?;
            self.publishes.wait_for_capacity(MAX_IN_FLIGHT).await;
        }
        Ok(())
    }

    /// Reports the outcome of each message. If the stream is unavailable, it fails only after the last response,
    /// because a message that was stored in the meantime must not be resent.
    async fn receive(&self, mut replies: Subscriber, mut on_stored: impl FnMut()) -> Result<!> {
        let mut outage = None;
        loop {
            tokio::select! {
                biased;
                reply = replies.next() => {
                    let reply = reply.context("the subscription was closed")?;
                    let Some(Ok(id)) = reply.subject.rsplit('.').next().map(str::parse) else { continue };
                    match parse_reply(&reply, self.stream) {
                        Ok(()) => {
                            self.settle(id, |delivery| delivery.ticket.ack());
                            on_stored();
                        }
                        Err(Failure::Invalid(error)) => self.settle(id, |delivery| delivery.ticket.reject(&error)),
                        Err(Failure::Refused(error)) => self.settle(id, |delivery| delivery.refuse(&error)),
                        Err(Failure::NoStream(error)) if self.refuse_own_subject(id, &error) => {}
                        Err(Failure::NoStream(error) | Failure::Unavailable(error)) => {
                            self.deferred.borrow_mut().insert(id);
                            outage = Some(error);
                        }
                    }
                }
                // The last response may never come.
                () = sleep(OUTAGE_POLL_INTERVAL), if outage.is_some() => {}
                subjects = self.connection.next_denials() => {
                    for subject in HashSet::<String>::from_iter(subjects) {
                        self.publishes.refuse_all(|other| other.tag.as_str() == subject, &denial_error(&subject));
                    }
                }
            }
            if self.deferred.borrow().len() >= self.publishes.in_flight.len()
                && let Some(error) = outage.take()
            {
                return Err(error);
            }
        }
    }

    /// Refuses the message if its event chose the subject, and returns whether it did. With the configured subject, the
    /// event cannot be at fault.
    fn refuse_own_subject(&self, id: u64, error: &anyhow::Error) -> bool {
        let configured = self.nats.config.subject.as_deref();
        self.publishes.refuse_all(|message| message.id == id && Some(message.tag.as_str()) != configured, error) > 0
    }

    /// Reports the outcome of a message, unless it has been given up on already.
    fn settle(&self, id: u64, report: impl FnOnce(Delivery)) {
        if let Some(delivery) = self.publishes.take(id) {
            report(delivery);
        }
    }
}

/// Returns whether `stream` has stored the message to which this is the reply.
fn parse_reply(reply: &Message, stream: &str) -> Result<(), Failure> {
    if reply.status == Some(StatusCode::NO_RESPONDERS) {
        return Err(Failure::NoStream(anyhow!("JetStream: no responders; no stream takes the subject")));
    }
    match serde_json::from_slice::<Response<PublishAck>>(&reply.payload) {
        Ok(Response::Ok(ack)) if ack.stream == stream => Ok(()),
        // A retry would only store another copy there.
        Ok(Response::Ok(ack)) => {
            Err(Failure::Invalid(anyhow!("JetStream stored the message in stream '{}', not '{stream}'", ack.stream)))
        }
        Ok(Response::Err { error }) => {
            let cause = anyhow!("JetStream: {error}");
            Err(match error.error_code() {
                code if INVALID_MESSAGE_ERRORS.contains(&code) => Failure::Invalid(cause),
                ErrorCode::ACCOUNT_RESOURCES_EXCEEDED => Failure::Unavailable(cause),
                _ if error.code() == BAD_REQUEST => Failure::Refused(cause),
                _ => Failure::Unavailable(cause),
            })
        }
        Err(_) => Err(Failure::Refused(anyhow!("the response to a publish is not from JetStream"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(status: Option<StatusCode>, payload: String) -> Result<(), Failure> {
        let (subject, payload) = ("inbox.1".into(), payload.into());
        parse_reply(
            &Message { subject, reply: None, payload, headers: None, status, description: None, length: 0 },
            "A",
        )
    }

    #[test]
    fn only_errors_about_the_message_make_it_invalid() {
        let error = |code, number| outcome(None, format!(r#"{{"error": {{"code": {code}, "err_code": {number}}}}}"#));
        let stored_in = |stream| outcome(None, format!(r#"{{"stream": "{stream}", "seq": 1}}"#));
        assert!(stored_in("A").is_ok());
        assert!(matches!(stored_in("B"), Err(Failure::Invalid(_))));
        assert!(matches!(error(400, 10054), Err(Failure::Invalid(_))), "too large");
        assert!(matches!(error(400, 10109), Err(Failure::Refused(_))), "sealed");
        assert!(matches!(error(400, 10002), Err(Failure::Unavailable(_))), "account limit");
        assert!(matches!(error(503, 10077), Err(Failure::Unavailable(_))), "full");
        assert!(matches!(outcome(Some(StatusCode::NO_RESPONDERS), String::new()), Err(Failure::NoStream(_))));
    }
}
