//! The sources and sinks of a flow. To add one, implement [`Connector`] in a new module and list it in
//! [`CONNECTOR_KINDS`].

mod cluster_kv;
mod cluster_topic;
mod crononome;
mod elastic;
mod exit;
mod file;
mod http_client;
mod http_server;
mod metrics;
mod metronome;
mod mqtt;
mod nats;
mod reassembly;
mod shared;
mod stdio;
mod tcp_client;
mod tcp_server;
mod udp;
mod unix_socket;
mod wal;
mod ws_client;
mod ws_server;

pub(crate) use cluster_topic::configured_topic;

use crate::format::{Format, NamedConfig, Reassembler};
use crate::hub::{Context, Reconnect};
use crate::log::reject_unused_setting;
use anyhow::{Context as _, Result};
use futures_util::future::LocalBoxFuture;
use reassembly::ReassemblyTimer;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// A source or sink of events, such as a file, a socket or a message broker.
trait Connector: Sized + 'static {
    /// Whether the connector's output events are replies to its input events.
    const EMITS_REPLIES: bool = false;
    /// Whether the checkpoint of a vnode writes the events that this sink gets from it.
    const IS_TOPIC: bool = false;
    /// Whether the connector supports the `reconnect` setting, through [`Context::retry`] or
    /// [`Context::open_with_retry`].
    const SUPPORTS_RECONNECT: bool = false;

    /// Validates the settings. Must have no side effects, because `app pack` calls it too.
    fn new(settings: &ConnectorSettings) -> Result<Self>;

    /// For each input queue, the names of the ports that feed it. Empty for a pure source.
    fn inputs(&self) -> InputPorts {
        &[&["in"]]
    }

    /// Why these settings allow no input, if they do not.
    fn input_obstacle(&self) -> Option<String> {
        None
    }

    /// Opens the connector's resources, calls [`Context::mark_ready`], and runs until the source is exhausted and the
    /// input queues are closed. An error stops the flow.
    async fn run(self, context: Context<'_>) -> Result<()>;
}

/// Each connector type's name in Troy, with its constructor.
const CONNECTOR_KINDS: &[(&str, PrepareFn)] = &[
    ("cluster_kv", prepare::<cluster_kv::ClusterKv>),
    ("cluster_topic", prepare::<cluster_topic::ClusterTopic>),
    ("crononome", prepare::<crononome::Crononome>),
    ("elastic", prepare::<elastic::Elastic>),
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
type InputPorts = &'static [&'static [&'static str]];
/// Validates a connector's settings and constructs the connector.
type PrepareFn = fn(&ConnectorSettings) -> Result<PreparedConnector>;
/// Runs a prepared connector until it finishes or fails.
type RunFn = Box<dyn for<'a> FnOnce(Context<'a>) -> LocalBoxFuture<'a, Result<()>>>;

/// A type-erased connector that is ready to run.
pub(crate) struct PreparedConnector {
    pub(crate) emits_replies: bool,
    pub(crate) is_topic: bool,
    pub(crate) inputs: InputPorts,
    pub(crate) input_obstacle: Option<String>,
    pub(crate) run: RunFn,
}

/// Constructs a connector of type `C`, and rejects the settings that it does not use.
fn prepare<C: Connector>(settings: &ConnectorSettings) -> Result<PreparedConnector> {
    let connector = C::new(settings)?;
    let has_format = settings.has_read_format.get();
    for (name, is_set, is_used) in [
        ("config", !settings.config.is_empty(), settings.has_read_config.get()),
        ("codec", settings.codec.is_some(), has_format),
        ("preprocessors", !settings.preprocessors.is_empty(), has_format),
        ("postprocessors", !settings.postprocessors.is_empty(), has_format),
        ("reconnect", matches!(settings.reconnect, Some(Reconnect::Retry(_))), C::SUPPORTS_RECONNECT),
    ] {
        if is_set && !is_used {
            reject_unused_setting(format!("`{name}` on this connector type"))?;
        }
    }
    let (inputs, input_obstacle) = (connector.inputs(), connector.input_obstacle());
    let reassembler = settings.reassembler.clone();
    let run: RunFn = if settings.preprocessors.iter().any(NamedConfig::is_gelf_chunking) {
        Box::new(|context| {
            Box::pin(async move {
                let timer = ReassemblyTimer { context, reassembler };
                tokio::select! {
                    result = connector.run(context) => result,
                    never = timer.run() => match never {},
                }
            })
        })
    } else {
        Box::new(|context| Box::pin(connector.run(context)))
    };
    Ok(PreparedConnector { emits_replies: C::EMITS_REPLIES, is_topic: C::IS_TOPIC, inputs, input_obstacle, run })
}

/// Returns the constructor for a connector type such as `file`, or an error that lists the known types.
pub(crate) fn find_kind(kind: &str) -> Result<PrepareFn> {
    CONNECTOR_KINDS.iter().find(|(name, _)| *name == kind).map(|(_, prepare)| *prepare).with_context(|| {
        let known: Vec<&str> = CONNECTOR_KINDS.iter().map(|(name, _)| *name).collect();
        format!("Unknown connector type {kind}. Available types: {}", known.join(", "))
    })
}

/// The `with` clause of a connector definition.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConnectorSettings {
    config: serde_json::Map<String, serde_json::Value>,
    codec: Option<NamedConfig>,
    preprocessors: Vec<NamedConfig>,
    postprocessors: Vec<NamedConfig>,
    pub(crate) reconnect: Option<Reconnect>,
    pub(crate) metrics_interval_s: Option<u64>,
    /// Whether the connector read `config`. Used to detect settings that have no effect.
    #[serde(skip)]
    has_read_config: Cell<bool>,
    /// Whether the connector read the codec and processor settings. Used to detect settings that have no effect.
    #[serde(skip)]
    has_read_format: Cell<bool>,
    /// The state of `gelf-chunking`, which all formats of the connector share.
    #[serde(skip)]
    reassembler: Rc<RefCell<Reassembler>>,
}

impl ConnectorSettings {
    /// Deserializes the `config` record, and marks it as used.
    fn config<T: DeserializeOwned>(&self) -> Result<T> {
        self.has_read_config.set(true);
        T::deserialize(&self.config).context("config")
    }

    /// Builds the format from the codec and processor settings. Fails if no codec is set.
    fn format(&self) -> Result<Format> {
        self.format_with(self.codec.as_ref().context("a codec is required, for example `with codec = \"json\"`")?)
    }

    /// Builds the format from the configured processors, with `codec` in place of the `codec` setting.
    fn format_with(&self, codec: &NamedConfig) -> Result<Format> {
        self.has_read_format.set(true);
        Ok(Format::new(codec, &self.preprocessors, &self.postprocessors)?.with_reassembler(self.reassembler.clone()))
    }
}
