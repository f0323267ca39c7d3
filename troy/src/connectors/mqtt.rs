//! `mqtt`: an MQTT 3.1.1 client. Source and sink use separate connections, so that neither delays the other's
//! acknowledgements.

mod connection;
mod sink;
mod source;

use super::shared::broker::{Broker, durable_name};
use super::shared::local_origin;

use super::shared::tls::TlsSetting;
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::Context;
use anyhow::{Result, ensure};
use connection::KEEP_ALIVE_SECONDS;
use rumqttc::{Connect, Login, QoS};
use serde::Deserialize;

/// The `mqtt` connector, which subscribes to topics on an MQTT broker or publishes events to it.
pub(super) struct Mqtt {
    config: Config,
    broker: Broker,
    format: Format,
    qos: QoS,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: String,
    topic: Option<String>,
    #[serde(default)]
    topics: Vec<String>,
    qos: Option<u8>,
    #[serde(default)]
    retain: bool,
    client_id: Option<String>,
    #[serde(default)]
    clean_session: bool,
    username: Option<String>,
    password: Option<String>,
    tls: Option<TlsSetting>,
}

impl Connector for Mqtt {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let mut config: Config = settings.config()?;
        let broker = Broker::new(&config.url, config.tls.as_ref(), [("mqtt", 1883), ("mqtts", 8883)])?;
        ensure!(broker.tls.as_ref().is_none_or(|tls| tls.domain.is_none()), "mqtt does not support `tls.domain`");
        ensure!(config.qos.is_none_or(|qos| qos <= 1), "`qos` must be 0 or 1");
        ensure!(config.password.is_none() || config.username.is_some(), "`password` requires `username`");
        ensure!(config.client_id.as_ref().is_none_or(|id| is_valid_mqtt_string(id.trim())), "invalid `client_id`");
        if config.topics.is_empty() {
            config.topics.extend(config.topic.clone());
        }
        for filter in config.topics.iter().chain(&config.topic) {
            ensure!(is_valid_mqtt_string(filter) && rumqttc::valid_filter(filter), "invalid topic {filter:?}");
        }
        let qos = if config.qos == Some(0) { QoS::AtMostOnce } else { QoS::AtLeastOnce };
        Ok(Self { config, broker, format: settings.format()?, qos })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let id = self.config.client_id.clone().unwrap_or_else(|| {
            let node = std::env::var("LONGSHORE_NODE").unwrap_or_else(|_| local_origin("", None).host);
            format!("{}-{node}", durable_name(context))
        });
        let sink_id = if context.has_output() { format!("{id}-out") } else { id.clone() };
        let source = Connect { clean_session: self.config.clean_session, ..self.connect_request(id) };
        let sink = self.connect_request(sink_id);
        if let Some(tls) = &self.broker.tls {
            // Fail at startup if a certificate is missing.
            tls.config()?;
        }
        if context.has_output() {
            ensure!(!self.config.topics.is_empty(), "an MQTT source requires `topic` or `topics`");
            context.hub.is_resuming.set(true);
        }
        context.mark_ready();
        let source = async { if context.has_output() { self.subscribe(context, source).await } else { Ok(()) } };
        let sink = async { if context.has_input() { self.publish(context, sink).await } else { Ok(()) } };
        tokio::try_join!(source, sink).map(drop)
    }
}

impl Mqtt {
    /// Builds the CONNECT packet for a clean session with the MQTT client id `id`.
    fn connect_request(&self, id: String) -> Connect {
        let password = self.config.password.as_deref().unwrap_or_default();
        let login = self.config.username.as_ref().map(|username| Login::new(username, password));
        Connect { keep_alive: KEEP_ALIVE_SECONDS, clean_session: true, login, ..Connect::new(id) }
    }
}

/// Whether `text` has 1 to 65,535 bytes and no control characters. Brokers disconnect clients that send other strings.
fn is_valid_mqtt_string(text: &str) -> bool {
    (1..=u16::MAX.into()).contains(&text.len()) && !text.contains(char::is_control)
}
