//! `longshore init --control`: a directory for each control node, which works unchanged on that node's machine, and
//! the CA of their certificates. No node gets the key of the CA or of another node.

use super::{NewFile, SYSTEM_DATA_DIR, generate_credentials};
use longshore_cli::args::local::Init;
use longshore_cli::args::token::SYSTEM_CONFIG_DIR;
use longshore_cli::error::CliError;
use longshore_cli::output;
use longshore_transport::{CertificateAuthority, TlsError};
use longshore_wire::{ClusterUri, Role, Transport};
use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

/// The port that firewalls and proxies at the workers' sites are most likely to allow.
const DEFAULT_LISTEN_PORT: u16 = 443;
const API_PORT: u16 = 8138;

/// One of the control nodes that `--control` names.
struct ControlNode {
    name: String,
    host: String,
    port: u16,
    /// Whether this node creates the cluster.
    is_first: bool,
}

impl ControlNode {
    fn all(args: &Init) -> Vec<Self> {
        let node = |(index, address): (usize, &ClusterUri)| Self {
            name: format!("control-{}", index + 1),
            host: address.host.clone(),
            port: address.port.unwrap_or(DEFAULT_LISTEN_PORT),
            is_first: index == 0,
        };
        args.control.iter().enumerate().map(node).collect()
    }

    /// Returns the URI that other nodes dial.
    fn uri(&self) -> ClusterUri {
        let host = self.host.clone();
        ClusterUri { host, port: Some(self.port), transport: Some(Transport::Wss), path: None, tls_verify: None }
    }

    /// Returns the address to listen on. It is usually a wildcard, because behind NAT the host is no local address.
    fn bind_ip(&self) -> IpAddr {
        match self.host.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => ip,
            Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ if self.host == "localhost" => Ipv4Addr::LOCALHOST.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    fn is_loopback(&self) -> bool {
        self.bind_ip().is_loopback()
    }

    fn api_url(&self) -> String {
        match self.host.parse::<IpAddr>() {
            Ok(ip) => format!("https://{}", SocketAddr::new(ip, API_PORT)),
            Err(_) => format!("https://{}:{API_PORT}", self.host),
        }
    }
}

/// Validates the arguments, and generates the files of all control nodes and of their CA.
pub(super) fn generate_files(args: &Init) -> anyhow::Result<Vec<NewFile>> {
    let nodes = ControlNode::all(args);
    validate_dir(&args.dir)?;
    validate_nodes(&nodes)?;
    args.discovery.iter().try_for_each(validate_discovery)?;
    // Workers get their own credentials from `join`, so there is no shared one that could leak.
    let credentials = generate_credentials(&[Role::Control], args.iterations)?;
    // A common name has at most 64 characters.
    let authority = CertificateAuthority::generate(&format!("{:.61} CA", args.cluster))?;
    let ca = authority.identity();
    let mut files = vec![NewFile::new("ca.pem", ca.certificate), NewFile::new("ca.key", ca.key)];
    for node in &nodes {
        let mut hosts = vec![node.host.as_str()];
        hosts.extend(args.discovery.iter().map(|uri| uri.host.as_str()));
        let identity = match authority.issue(&node.name, &hosts) {
            Err(error @ TlsError::InvalidServerName(_)) => return Err(CliError::usage(error.to_string()).into()),
            result => result?,
        };
        let mut own_files = vec![
            NewFile::new("control.toml", control_toml(args, node, &nodes)),
            NewFile::new("api.crt", identity.certificate),
            NewFile::new("api.key", identity.key),
        ];
        own_files.extend_from_slice(&credentials.secrets);
        if node.is_first {
            own_files.push(credentials.verifiers.clone());
        }
        let dir = Path::new(&node.name);
        files.extend(own_files.into_iter().map(|file| NewFile { path: dir.join(&file.path), ..file }));
    }
    Ok(files)
}

fn validate_dir(dir: &Path) -> Result<(), CliError> {
    if dir.starts_with(SYSTEM_CONFIG_DIR) {
        return Err(CliError::usage(format!(
            "--control writes the keys of all control nodes and of their CA, which do not belong in {SYSTEM_CONFIG_DIR}. Choose another directory, and copy each node's files from there"
        )));
    }
    Ok(())
}

fn validate_nodes(nodes: &[ControlNode]) -> Result<(), CliError> {
    let mut hosts = HashSet::new();
    for node in nodes {
        let reason = if !hosts.insert(node.host.trim_end_matches('.')) {
            "is given twice; each control node needs a host of its own"
        } else if node.uri().ip().is_some_and(|ip| ip.is_unspecified()) {
            "cannot be dialed; give the name or address at which other machines reach the node"
        } else if node.is_loopback() && !nodes.iter().all(ControlNode::is_loopback) {
            "is a loopback address, which the other control nodes cannot reach"
        } else if node.port == API_PORT {
            "has the port of the API; choose another port for the workers, or omit it"
        } else {
            continue;
        };
        return Err(CliError::usage(format!("--control '{}' {reason}", node.host)));
    }
    if nodes.len() == 2 {
        return Err(CliError::usage(
            "--control: two control nodes lose their quorum when either fails; give one, or at least three",
        ));
    }
    Ok(())
}

/// Refuses a URI that cannot lead to the listeners that `init` configures.
fn validate_discovery(uri: &ClusterUri) -> Result<(), CliError> {
    let uses_naptr = uri.transport.is_none() && uri.port.is_none() && uri.ip().is_none();
    if (uses_naptr || uri.transport == Some(Transport::Wss)) && uri.path.is_none() && uri.tls_verify.is_none() {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "--discovery '{uri}' does not match the control nodes' listeners; give longshore://NAME for a name with NAPTR records, or else 'longshore://HOST[:PORT];transport=wss'"
    )))
}

/// Returns the text of the configuration file of `node`, which is one of `nodes`.
fn control_toml(args: &Init, node: &ControlNode, nodes: &[ControlNode]) -> String {
    let (name, cluster, advertise) = (&node.name, &args.cluster, node.uri());
    let uris: Vec<ClusterUri> = match &args.discovery {
        Some(uri) => vec![uri.clone()],
        None => nodes.iter().map(ControlNode::uri).collect(),
    };
    let discovery = uris.iter().map(|uri| format!("    \"{uri}\",")).collect::<Vec<_>>().join("\n");
    // Nodes on loopback share a machine, so each keeps its data beside its files.
    let data = if node.is_loopback() { "data" } else { SYSTEM_DATA_DIR };
    let verifiers =
        if node.is_first { "verifiers_file = \"verifiers.json\"   # only used by --bootstrap\n" } else { "" };
    let voters = if nodes.len() >= 5 { 5 } else { 3 };
    let (listen, api) = (SocketAddr::new(node.bind_ip(), node.port), SocketAddr::new(node.bind_ip(), API_PORT));
    format!(
        r#"# Control node configuration. Paths are relative to this file's directory.
[node]
name = "{name}"
roles = ["control"]
data_dir = "{data}/control"

[cluster]
name = "{cluster}"
# How nodes find the control nodes. Join commands contain these URIs.
discovery = [
{discovery}
]

[control]
voters = {voters}                          # only used by --bootstrap

[auth]
secret_file = "control.secret"
{verifiers}
# For workers and other control nodes. To accept IPv6 as well, write [::] in place of 0.0.0.0, also under [api].
[[listen]]
uri = "longshore://{listen};transport=wss"
advertise = "{advertise}"

# For the dashboard, and for API clients with a token. Workers do not use it.
[api]
listen = "{api}"
tls = "on"

# The certificate of both listeners. The node reloads these files when they change.
[tls]
cert_file = "api.crt"
key_file = "api.key"

# A snapshot every hour. Copy them to another machine: with control.secret, they restore the whole cluster.
[snapshots]
folder = "{data}/snapshots"
"#
    )
}

/// Returns the instructions that `init --control` prints after writing its files.
pub(super) fn next_steps(args: &Init) -> String {
    let (dir, cluster, binary) = (args.dir.display(), &args.cluster, output::binary_name());
    let nodes = ControlNode::all(args);
    let describe = |node: &ControlNode| format!("  {dir}/{}  for {}, port {}", node.name, node.host, node.port);
    let dirs = nodes.iter().map(describe).collect::<Vec<_>>().join("\n");
    let urls = nodes.iter().map(ControlNode::api_url).collect::<Vec<_>>().join(" ");
    let days = CertificateAuthority::SERVER_LIFETIME_DAYS;
    let start = if nodes.iter().all(ControlNode::is_loopback) {
        format!("Start each node with `{binary} run -c {dir}/NODE/control.toml`, and add --bootstrap for control-1.")
    } else {
        format!(
            "\
Copy the files in each directory to {SYSTEM_CONFIG_DIR} on its machine, owned by root and with mode 0600. Open the port
above to the workers and the other control nodes, and port {API_PORT} to your own networks. Then run as root:
  echo CONTROL_OPTIONS=--bootstrap > /etc/default/longshore     # only on control-1
  systemctl enable --now longshore-control"
        )
    };
    format!(
        "\
Wrote ca.pem and ca.key to {dir}, and a directory for each control node:
{dirs}
Back up {dir}, apart from the snapshots: they need control.secret to restore your secrets.
Keep ca.key off the cluster's machines. You need it to renew the nodes' certificates, which last {days} days.

{start}

Create tokens on a control node:
  longshore token create site --scope join --uses 40     # prints the command that joins a worker
  longshore token create admin --scope admin > admin.token

Use the cluster from this machine:
  {binary} context add {cluster} --token-file admin.token --ca-file {dir}/ca.pem --api {urls}"
    )
}
