//! `nats`: a client for core NATS, or for JetStream if `stream` is set. Source and sink use separate connections.

mod connection;
mod consumer;
mod sink;
mod subscriber;

use super::shared::broker::Broker;

use super::shared::tls::TlsSetting;
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::{Context, Outlet};
use crate::prelude::*;
use anyhow::{Result, ensure};
use async_nats::Message;
use serde::Deserialize;

/// The `nats` connector, which receives or publishes messages through core NATS or JetStream.
pub(super) struct Nats {
    config: Config,
    broker: Broker,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: String,
    subject: Option<String>,
    /// The queue group, whose members share the subject's messages.
    queue: Option<String>,
    /// The JetStream stream. Without it, the connector uses core NATS.
    stream: Option<String>,
    /// The name of the durable JetStream consumer.
    consumer: Option<String>,
    username: Option<String>,
    password: Option<String>,
    token: Option<String>,
    tls: Option<TlsSetting>,
}

impl Connector for Nats {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let config: Config = settings.config()?;
        ensure!(config.consumer.is_none() || config.stream.is_some(), "`consumer` requires `stream`");
        ensure!(
            config.queue.is_none() || config.stream.is_none(),
            "`queue` cannot be used with `stream`; set `consumer` instead"
        );
        ensure!(
            config.username.is_some() == config.password.is_some(),
            "`username` and `password` must be set together"
        );
        ensure!(config.username.is_none() || config.token.is_none(), "set either `token` or `username`, not both");
        for subject in config.subject.iter().chain(&config.queue) {
            ensure!(is_valid_subject(subject), "invalid subject or queue {subject:?}");
        }
        for name in config.stream.iter().chain(&config.consumer) {
            ensure!(is_valid_subject(name) && !name.contains(['.', '*', '>', '/', '\\']), "invalid name {name:?}");
        }
        let broker = Broker::new(&config.url, config.tls.as_ref(), [("nats", 4222), ("tls", 4222)])?;
        Ok(Self { config, broker, format: settings.format()? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { subject, stream, .. } = &self.config;
        if context.has_output() {
            ensure!(subject.is_some() || stream.is_some(), "a NATS source requires `subject` or `stream`");
            context.hub.is_resuming.update(|is_resuming| is_resuming || stream.is_some());
        }
        // Fail at startup if a certificate is missing.
        self.options()?;
        context.mark_ready();
        let source = async {
            match (stream, subject) {
                (Some(stream), _) if context.has_output() => self.consume(context, stream).await,
                (None, Some(subject)) if context.has_output() => self.subscribe(context, subject).await,
                _ => Ok(()),
            }
        };
        let sink = async { if context.has_input() { self.publish(context).await } else { Ok(()) } };
        tokio::try_join!(source, sink).map(drop)
    }
}

impl Nats {
    async fn emit(&self, outlet: &mut Outlet<'_>, message: &Message) -> Result<()> {
        let mut headers = Value::object();
        for (name, values) in message.headers.iter().flat_map(|headers| headers.iter()) {
            headers.try_insert(name.to_string(), Vec::from_iter(values.iter().map(ToString::to_string)));
        }
        let mut nats_meta = literal!({"source_subject": message.subject.to_string(), "source_headers": headers});
        if self.config.stream.is_none()
            && let Some(reply) = &message.reply
        {
            nats_meta.try_insert("reply", reply.to_string());
        }
        outlet.meta = literal!({"nats": nats_meta});
        outlet.emit_message(&message.payload, &self.format).await.map(drop)
    }
}

fn is_valid_subject(subject: &str) -> bool {
    // The server closes the connection if a protocol line reaches 4,096 bytes.
    const MAX_SUBJECT_BYTES: usize = 3072;
    subject.len() <= MAX_SUBJECT_BYTES
        && !subject.split('.').any(str::is_empty)
        && !subject.contains(|c: char| c == ' ' || c.is_control())
}
