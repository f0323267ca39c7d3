//! The sources and sinks of a flow. To add one, implement [`Connector`] in a new module and list it in [`KINDS`].

mod cluster_kv;
mod cluster_topic;
mod crononome;
mod exit;
mod file;
mod http_client;
mod http_server;
mod metrics;
mod metronome;
mod mqtt;
mod nats;
mod shared;
mod stdio;
mod tcp_client;
mod tcp_server;
mod udp;
mod unix_socket;
mod wal;
mod ws_client;
mod ws_server;

pub(crate) use cluster_topic::topic_of;

use crate::format::{Format, Named};
use crate::hub::{Context, Reconnect};
use crate::log::no_effect;
use anyhow::{Context as _, Result};
use futures_util::future::LocalBoxFuture;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::cell::Cell;

trait Connector: Sized + 'static {
    /// Whether the connector's output events are replies to its input events.
    const REPLIES: bool = false;
    /// Whether the connector supports the `reconnect` setting, through [`Context::retry`] or [`Context::open`].
    const RECONNECTS: bool = false;

    /// Validates the settings. Must have no side effects, because `app pack` calls it too.
    fn new(settings: &Settings) -> Result<Self>;

    fn inputs(&self) -> Inputs {
        &[&["in"]]
    }

    /// Opens the connector's resources, calls [`Context::ready`], and runs until the source is exhausted and the input
    /// queues are closed. An error stops the flow.
    async fn run(self, context: Context<'_>) -> Result<()>;
}

const KINDS: &[(&str, Prepare)] = &[
    ("cluster_kv", prepare::<cluster_kv::ClusterKv>),
    ("cluster_topic", prepare::<cluster_topic::ClusterTopic>),
    ("crononome", prepare::<crononome::Crononome>),
    ("exit", prepare::<exit::Exit>),
    ("file", prepare::<file::File>),
    ("http_client", prepare::<http_client::HttpClient>),
    ("http_server", prepare::<http_server::HttpServer>),
    ("metrics", prepare::<metrics::Metrics>),
    ("metronome", prepare::<metronome::Metronome>),
    ("mqtt", prepare::<mqtt::Mqtt>),
    ("nats", prepare::<nats::Nats>),
    ("stdio", prepare::<stdio::Stdio>),
    ("tcp_client", prepare::<tcp_client::TcpClient>),
    ("tcp_server", prepare::<tcp_server::TcpServer>),
    ("udp_client", prepare::<udp::Client>),
    ("udp_server", prepare::<udp::Server>),
    ("unix_socket_client", prepare::<unix_socket::Client>),
    ("unix_socket_server", prepare::<unix_socket::Server>),
    ("wal", prepare::<wal::Wal>),
    ("ws_client", prepare::<ws_client::WsClient>),
    ("ws_server", prepare::<ws_server::WsServer>),
];

/// For each input queue of a connector, the names of the ports that feed it.
type Inputs = &'static [&'static [&'static str]];
type Prepare = fn(&Settings) -> Result<Prepared>;
type Run = Box<dyn for<'a> FnOnce(Context<'a>) -> LocalBoxFuture<'a, Result<()>>>;

/// A type-erased connector that is ready to run.
pub(crate) struct Prepared {
    pub(crate) replies: bool,
    pub(crate) inputs: Inputs,
    pub(crate) run: Run,
}

fn prepare<C: Connector>(settings: &Settings) -> Result<Prepared> {
    let connector = C::new(settings)?;
    let has_format = settings.has_read_format.get();
    for (name, is_given, is_used) in [
        ("config", !settings.config.is_empty(), settings.has_read_config.get()),
        ("codec", settings.codec.is_some(), has_format),
        ("preprocessors", !settings.preprocessors.is_empty(), has_format),
        ("postprocessors", !settings.postprocessors.is_empty(), has_format),
        ("reconnect", matches!(settings.reconnect, Some(Reconnect::Retry(_))), C::RECONNECTS),
    ] {
        if is_given && !is_used {
            no_effect(format!("`{name}` on this kind of connector"))?;
        }
    }
    let inputs = connector.inputs();
    Ok(Prepared { replies: C::REPLIES, inputs, run: Box::new(|context| Box::pin(connector.run(context))) })
}

pub(crate) fn find(kind: &str) -> Result<Prepare> {
    KINDS.iter().find(|(name, _)| *name == kind).map(|(_, prepare)| *prepare).with_context(|| {
        let known: Vec<&str> = KINDS.iter().map(|(name, _)| *name).collect();
        format!("Unknown connector type {kind}. Available types: {}", known.join(", "))
    })
}

/// The `with` clause of a connector definition.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    config: serde_json::Map<String, serde_json::Value>,
    codec: Option<Named>,
    preprocessors: Vec<Named>,
    postprocessors: Vec<Named>,
    pub(crate) reconnect: Option<Reconnect>,
    pub(crate) metrics_interval_s: Option<u64>,
    #[serde(skip)]
    has_read_config: Cell<bool>,
    #[serde(skip)]
    has_read_format: Cell<bool>,
}

impl Settings {
    fn config<T: DeserializeOwned>(&self) -> Result<T> {
        self.has_read_config.set(true);
        T::deserialize(&self.config).context("config")
    }

    fn format(&self) -> Result<Format> {
        self.format_with(self.codec.as_ref().context("a codec is required, for example `with codec = \"json\"`")?)
    }

    fn format_with(&self, codec: &Named) -> Result<Format> {
        self.has_read_format.set(true);
        Format::new(codec, &self.preprocessors, &self.postprocessors)
    }
}
