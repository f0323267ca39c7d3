//! `nats`: a client for core NATS, or for JetStream if `stream` is set. Source and sink use separate connections.

mod consumer;
mod sink;
mod subscriber;

use super::shared::broker::Broker;
use super::shared::net::CONNECT_TIMEOUT;
use super::shared::tls::TlsSetting;
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::{Context, Outlet, Phase};
use crate::prelude::*;
use anyhow::{Result, anyhow, ensure};
use async_nats::{Client, ConnectOptions, Event, Message, ServerError};
use serde::Deserialize;
use std::time::Duration;
use tokio::sync::watch;

/// How often the server is pinged. The client library closes a connection after a few pings without a response.
const PING_INTERVAL: Duration = Duration::from_secs(15);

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

/// One connection. The library's own reconnect is not used, because it ignores `reconnect` and does not resend.
struct Connection {
    client: Client,
    errors: watch::Receiver<ConnectionErrors>,
}

/// The errors that the NATS client has reported for one connection.
#[derive(Default)]
struct ConnectionErrors {
    /// The first error that made the connection unusable.
    fatal: Option<String>,
    /// The number of publishes that the server denied for lack of permission.
    denied_publishes: u64,
}

impl Connection {
    async fn wait_for_disconnect(&self) -> anyhow::Error {
        let _ = self.errors.clone().wait_for(|errors| errors.fatal.is_some()).await;
        anyhow!("{}", self.errors.borrow().fatal.as_deref().unwrap_or("closed"))
    }

    /// Runs `work`, and fails early if the connection is lost.
    async fn while_connected<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            error = self.wait_for_disconnect() => Err(error),
            result = work => result,
        }
    }
}

impl Nats {
    fn options(&self) -> Result<ConnectOptions> {
        let mut options = ConnectOptions::new()
            .connection_timeout(CONNECT_TIMEOUT)
            .ping_interval(PING_INTERVAL)
            .max_reconnects(1)
            .ignore_discovered_servers();
        if let Some((username, password)) = self.config.username.clone().zip(self.config.password.clone()) {
            options = options.user_and_password(username, password);
        }
        if let Some(token) = self.config.token.clone() {
            options = options.token(token);
        }
        if let Some(tls) = &self.broker.tls {
            options = options.require_tls(true).tls_client_config(tls.config()?);
            if let Some(domain) = &tls.domain {
                options = options.tls_server_name(domain);
            }
        }
        Ok(options)
    }

    /// Connects to the server. Returns `None` if the flow closes first.
    async fn connect(&self, context: Context<'_>) -> Result<Option<Connection>> {
        let (sender, errors) = watch::channel(ConnectionErrors::default());
        let options = self.options()?.event_callback(move |event| {
            let text = event.to_string();
            sender.send_modify(|errors| match event {
                Event::ServerError(error) if is_publish_denied(&error) => errors.denied_publishes += 1,
                Event::Disconnected | Event::Closed | Event::ServerError(_) => _ = errors.fatal.get_or_insert(text),
                _ => {}
            });
            async {}
        });
        let connected = context.run_until(Phase::Closing, options.connect(self.broker.address())).await.transpose();
        Ok(connected.map_err(|error| anyhow!("cannot connect: {error}"))?.map(|client| Connection { client, errors }))
    }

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

/// Whether the server denied a publish. The NATS protocol reports that only as text, in `-ERR`.
fn is_publish_denied(error: &ServerError) -> bool {
    matches!(error, ServerError::Other(text) if text.to_lowercase().contains("violation for publish"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_publish_is_distinguished_from_other_server_errors() {
        let check = |text: &str| is_publish_denied(&ServerError::Other(text.to_owned()));
        assert!(check(r#"Permissions Violation for Publish to "a""#));
        assert!(!check(r#"Permissions Violation for Subscription to "a""#));
        assert!(!is_publish_denied(&ServerError::AuthorizationViolation));
    }
}
