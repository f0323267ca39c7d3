//! Arguments of `longshore file` and `longshore forward`.

use super::bytes;
use super::fleet::WorkerSelection;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The subcommands of `longshore file`.
#[derive(Debug, Subcommand)]
pub(crate) enum File {
    /// Upload a file to workers
    Send(SendFile),
    /// Download a file from a worker
    Fetch(FetchFile),
}

/// `longshore file send`
#[derive(Debug, Args)]
#[command(
    after_help = "--timeout sets how long a worker may be disconnected before its transfer fails.\n\nWorkers reject file \
transfers unless their configuration allows them: worker.files = [\"/srv/data\"]"
)]
pub(crate) struct SendFile {
    /// Local file to send
    pub(crate) local: PathBuf,
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub(crate) nodes: Vec<String>,
    /// Destination file or directory [default: the first directory that the worker allows]
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<String>,
    /// Permissions in octal, for example 640 [default: those of the replaced file, or else of the local one]
    #[arg(long, value_parser = parse_mode)]
    pub(crate) mode: Option<u32>,
    /// File owner on the worker, by name or numeric id [default: that of the replaced file, or else the worker's user]
    #[arg(long, value_name = "USER[:GROUP]", value_parser = parse_file_owner)]
    pub(crate) owner: Option<String>,
    #[command(flatten)]
    pub(crate) selection: WorkerSelection,
    /// Maximum bytes per second for each worker, for example 512KiB
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    pub(crate) limit_rate: Option<u64>,
    /// Maximum bytes per second across all workers
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    pub(crate) limit_total: Option<u64>,
}

/// The command-line arguments of `longshore file fetch`.
#[derive(Debug, Args)]
pub(crate) struct FetchFile {
    /// Name, node id or short id of the worker
    pub(crate) node: String,
    /// Path of the file on the worker
    pub(crate) path: String,
    /// Destination file or directory [default: the current directory]
    pub(crate) local: Option<PathBuf>,
}

/// `longshore forward`
#[derive(Debug, Args)]
#[command(override_usage = "longshore forward NODE [LOCAL:]PORT\n       longshore forward --stdio NODE PORT")]
#[command(
    after_help = "For OpenSSH and tools built on it:\n  ssh -o ProxyCommand='longshore forward --stdio %h %p' edge-7\n\nWorkers \
reject port forwarding unless their configuration allows it: worker.forward = [22]"
)]
pub(crate) struct Forward {
    /// Use standard input and output instead of a local port
    #[arg(long)]
    pub(crate) stdio: bool,
    /// Name, node id or short id of the worker
    pub(crate) node: String,
    /// Port on the worker, optionally preceded by a different local port. Local port 0 selects any free port
    #[arg(value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    pub(crate) ports: Ports,
}

/// The local and remote port of a port forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ports {
    pub(crate) local: u16,
    pub(crate) remote: u16,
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

fn parse_ports(text: &str) -> Result<Ports, String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse::<u16>(), remote.parse::<u16>()) {
        (Ok(local), Ok(remote)) if remote > 0 => Ok(Ports { local, remote }),
        _ => Err("expected a port such as 22, or LOCAL:PORT such as 8022:22".to_owned()),
    }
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
        assert_eq!(parse_ports("22"), Ok(Ports { local: 22, remote: 22 }));
        assert_eq!(parse_ports("0:22"), Ok(Ports { local: 0, remote: 22 }));
        assert!(["", "0", "ssh", "1:2:3", "70000", "22:"].iter().all(|invalid| parse_ports(invalid).is_err()));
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
