//! Arguments of `longshore file` and `longshore forward`.

use super::bytes;
use super::fleet::WorkerSelection;
use super::queue::QueueOptions;
use super::service::{ServiceName, parse_service_name};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The subcommands of `longshore file`.
#[derive(Debug, Subcommand)]
pub enum File {
    /// Upload a file to workers
    Send(SendFile),
    /// Download a file from a worker
    Fetch(FetchFile),
}

/// `longshore file send`
#[derive(Debug, Args)]
#[command(
    after_help = "--timeout sets how long a worker may be disconnected before its transfer fails.\n\nWorkers reject file \
transfers unless they are allowed: longshore node configure NODE --set worker.files=/srv/data"
)]
pub struct SendFile {
    /// Local file to send
    pub local: PathBuf,
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub nodes: Vec<String>,
    /// Destination file or directory [default: the first directory that the worker allows]
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
    /// Permissions in octal, for example 640 [default: those of the replaced file, or else of the local one]
    #[arg(long, value_parser = parse_mode)]
    pub mode: Option<u32>,
    /// File owner on the worker, by name or numeric id [default: that of the replaced file, or else the worker's user]
    #[arg(long, value_name = "USER[:GROUP]", value_parser = parse_file_owner)]
    pub owner: Option<String>,
    #[command(flatten)]
    pub selection: WorkerSelection,
    #[command(flatten)]
    pub queueing: QueueOptions,
    /// Maximum bytes per second for each worker, for example 512KiB
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    pub limit_rate: Option<u64>,
    /// Maximum bytes per second across all workers
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    pub limit_total: Option<u64>,
}

/// The command-line arguments of `longshore file fetch`.
#[derive(Debug, Args)]
pub struct FetchFile {
    /// Name, node id or short id of the worker
    pub node: String,
    /// Path of the file on the worker
    pub path: String,
    /// Destination file or directory [default: the current directory]
    pub local: Option<PathBuf>,
}

/// `longshore forward`
#[derive(Debug, Args)]
#[command(override_usage = "longshore forward NODE [LOCAL:]PORT\n       longshore forward --stdio NODE PORT\n       \
longshore forward --service APP/NAME [NODE] PORT\n       longshore forward --stdio --service APP/NAME [NODE]")]
#[command(
    after_help = "For OpenSSH and tools built on it:\n  ssh -o ProxyCommand='longshore forward --stdio %h %p' edge-7\n\nWorkers \
reject forwarding to a port unless it is allowed: longshore node configure NODE --set worker.forward=22\nA service needs no such setting."
)]
pub struct Forward {
    /// Use standard input and output instead of a local port
    #[arg(long)]
    stdio: bool,
    /// Connect to a ready provider of this service, on NODE if it is given. PORT is then the local port
    #[arg(long, value_name = "APP/NAME", value_parser = parse_service_name)]
    service: Option<ServiceName>,
    /// Name, node id or short id of the worker
    #[arg(required_unless_present = "service")]
    node: Option<String>,
    /// Port on the worker, optionally preceded by a different local port. Local port 0 selects any free port
    #[arg(value_name = "[LOCAL:]PORT", required_unless_present = "service")]
    ports: Option<String>,
}

/// The two ends of a port forward.
#[derive(Debug, PartialEq, Eq)]
pub struct ForwardRoute<'a> {
    /// The local port; `None` for standard input and output.
    pub local: Option<u16>,
    pub target: ForwardTarget<'a>,
}

/// Where forwarded connections go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardTarget<'a> {
    Port { node: &'a str, port: u16 },
    Service { service: &'a ServiceName, node: Option<&'a str> },
}

impl Forward {
    /// Interprets the positional arguments. With `--service` the node is optional, so the port may come first.
    ///
    /// # Errors
    /// Returns a usage message if an argument is invalid, missing or superfluous.
    pub fn parse_route(&self) -> Result<ForwardRoute<'_>, String> {
        let first = self.node.as_deref();
        let second = self.ports.as_deref();
        let Some(service) = &self.service else {
            let (node, ports) = first.zip(second).ok_or("usage: longshore forward NODE [LOCAL:]PORT")?;
            let (local, port) = parse_ports(ports)?;
            return Ok(ForwardRoute {
                local: (!self.stdio).then_some(local),
                target: ForwardTarget::Port { node, port },
            });
        };
        let (node, local) = match (first, second) {
            (_, Some(_)) if self.stdio => return Err("--stdio --service takes no port".to_owned()),
            (node, None) if self.stdio => (node, None),
            (node, Some(port)) => (node, Some(parse_local_port(port)?)),
            (Some(port), None) => (None, Some(parse_local_port(port)?)),
            (None, None) => {
                return Err("missing local port; usage: longshore forward --service APP/NAME [NODE] PORT".to_owned());
            }
        };
        Ok(ForwardRoute { local, target: ForwardTarget::Service { service, node } })
    }
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let is_well_formed = text.len() >= 3 && !text.starts_with('+');
    match u32::from_str_radix(text, 8) {
        Ok(mode @ ..=0o777) if is_well_formed => Ok(mode),
        Ok(..=0o7777) if is_well_formed => Err("the setuid, setgid and sticky bits are not supported"),
        _ => Err("expected three octal digits, such as 640"),
    }
}

fn parse_file_owner(text: &str) -> Result<String, &'static str> {
    let last = text.split_once(':').map_or(text, |(_, group)| group);
    if last.is_empty() || last.contains(':') { Err("expected USER, USER:GROUP or :GROUP") } else { Ok(text.to_owned()) }
}

/// Parses `[LOCAL:]PORT` into the local and the remote port.
fn parse_ports(text: &str) -> Result<(u16, u16), String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse::<u16>(), remote.parse::<u16>()) {
        (Ok(local), Ok(remote)) if remote > 0 => Ok((local, remote)),
        _ => Err(format!("invalid port '{text}': expected a port such as 22, or LOCAL:PORT such as 8022:22")),
    }
}

fn parse_local_port(text: &str) -> Result<u16, String> {
    text.parse()
        .map_err(|_| format!("invalid port '{text}': expected a local port such as 5432, or 0 for any free port"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Args, Command};
    use clap::Parser as _;

    #[test]
    fn parses_octal_modes_and_file_owners() {
        assert_eq!([parse_mode("640"), parse_mode("0755")], [Ok(0o640), Ok(0o755)]);
        assert!(["", "6", "u+x", "+111", "688", "4755"].iter().all(|invalid| parse_mode(invalid).is_err()));
        assert!(["www-data", "33:33", ":adm"].iter().all(|valid| parse_file_owner(valid).is_ok()));
        assert!(["", ":", "www:", "a:b:c"].iter().all(|invalid| parse_file_owner(invalid).is_err()));
    }

    #[test]
    fn parses_local_and_remote_ports() {
        assert_eq!(parse_ports("22"), Ok((22, 22)));
        assert_eq!(parse_ports("0:22"), Ok((0, 22)));
        assert!(["", "0", "ssh", "1:2:3", "70000", "22:"].iter().all(|invalid| parse_ports(invalid).is_err()));
    }

    #[test]
    fn forward_to_a_service_takes_an_optional_node() {
        let parse = |line: &str| {
            let words = ["longshore", "forward", "--service", "shop/sql"].into_iter().chain(line.split_whitespace());
            let Command::Forward(forward) = Args::try_parse_from(words).unwrap().command else { panic!("forward") };
            let route = forward.parse_route().ok()?;
            let ForwardTarget::Service { node, .. } = route.target else { panic!("a service") };
            Some((node.map(str::to_owned), route.local))
        };
        assert_eq!(parse("5432"), Some((None, Some(5432))));
        assert_eq!(parse("7 0"), Some((Some("7".to_owned()), Some(0))));
        assert_eq!(parse("--stdio"), Some((None, None)));
        assert_eq!(parse("--stdio 7"), Some((Some("7".to_owned()), None)));
        assert!(["", "w1", "w1 1:2", "--stdio w1 22"].iter().all(|invalid| parse(invalid).is_none()));
    }

    #[test]
    fn file_send_takes_either_node_names_or_a_selector() {
        let parse = |args: &[&str]| Args::try_parse_from([&["longshore", "file", "send"][..], args].concat());
        let Command::File(File::Send(send)) =
            parse(&["a.txt", "w1", "w2", "--to", "/srv/", "--limit-rate", "1MiB"]).unwrap().command
        else {
            panic!("file send")
        };
        assert_eq!(
            (send.nodes, send.to, send.limit_rate),
            (vec!["w1".into(), "w2".into()], Some("/srv/".into()), Some(1 << 20))
        );
        assert!(parse(&["a.txt", "--all"]).is_ok());
        assert!(parse(&["a.txt"]).is_err() && parse(&["a.txt", "w1", "--all"]).is_err());
    }
}
