//! Arguments of `longshore file` and `longshore forward`.

use super::bytes;
use super::fleet::Picked;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `longshore file`
#[derive(Debug, Subcommand)]
pub(crate) enum File {
    /// Send a file to workers
    Send(SendFile),
    /// Get a file from a worker
    Fetch(FetchFile),
}

/// `longshore file send`
#[derive(Debug, Args)]
#[command(
    after_help = "--timeout is how long a worker may be cut off before it is given up.\n\nWorkers refuse this until their \
configuration allows it: worker.files = [\"/srv/data\"]"
)]
pub(crate) struct SendFile {
    /// The file to send
    pub(crate) local: PathBuf,
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub(crate) nodes: Vec<String>,
    /// Where it goes: a file or a directory [default: the first directory that the worker allows]
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<String>,
    /// Permissions in octal, for example 640 [default: those of the replaced file, or else of the local one]
    #[arg(long, value_parser = mode)]
    pub(crate) mode: Option<u32>,
    /// Owner on the worker, by name or number [default: that of the replaced file, or else the worker's user]
    #[arg(long, value_name = "USER[:GROUP]", value_parser = owner)]
    pub(crate) owner: Option<String>,
    #[command(flatten)]
    pub(crate) picked: Picked,
    /// Most bytes a second for each worker, for example 512KiB
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    pub(crate) limit_rate: Option<u64>,
    /// Most bytes a second for all workers together
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    pub(crate) limit_total: Option<u64>,
}

/// `longshore file fetch`
#[derive(Debug, Args)]
pub(crate) struct FetchFile {
    /// Name, node id or short id of the worker
    pub(crate) node: String,
    /// The file there
    pub(crate) path: String,
    /// Where it goes: a file or a directory [default: the current folder]
    pub(crate) local: Option<PathBuf>,
}

/// `longshore forward`
#[derive(Debug, Args)]
#[command(override_usage = "longshore forward NODE [LOCAL:]PORT\n       longshore forward --stdio NODE PORT")]
#[command(
    after_help = "For OpenSSH, and all that uses it:\n  ssh -o ProxyCommand='longshore forward --stdio %h %p' edge-7\n\nWorkers \
refuse this until their configuration allows it: worker.forward = [22]"
)]
pub(crate) struct Forward {
    /// Use standard input and output instead of a local port
    #[arg(long)]
    pub(crate) stdio: bool,
    /// Name, node id or short id of the worker
    pub(crate) node: String,
    /// The port there; before it, the port of this machine if that is another one. 0 takes any free one
    #[arg(value_name = "[LOCAL:]PORT", value_parser = ports)]
    pub(crate) ports: Ports,
}

/// A port of this machine, and the worker's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ports {
    pub(crate) local: u16,
    pub(crate) remote: u16,
}

fn mode(text: &str) -> Result<u32, &'static str> {
    match u32::from_str_radix(text, 8).ok().filter(|_| text.len() >= 3 && !text.starts_with('+')) {
        Some(mode @ ..=0o777) => Ok(mode),
        Some(..=0o7777) => Err("the setuid, setgid and sticky bits cannot be sent"),
        _ => Err("write three octal digits, such as 640"),
    }
}

fn owner(text: &str) -> Result<String, &'static str> {
    let last = text.split_once(':').map_or(text, |(_, group)| group);
    if last.is_empty() || last.contains(':') { Err("write USER, USER:GROUP or :GROUP") } else { Ok(text.to_owned()) }
}

fn ports(text: &str) -> Result<Ports, String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse::<u16>(), remote.parse::<u16>()) {
        (Ok(local), Ok(remote)) if remote > 0 => Ok(Ports { local, remote }),
        _ => Err("write a port such as 22, or two as 8022:22".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Args, Command};
    use clap::Parser as _;

    #[test]
    fn modes_are_octal_and_owners_are_complete() {
        assert_eq!([mode("640"), mode("0755")], [Ok(0o640), Ok(0o755)]);
        assert!(["", "6", "u+x", "+111", "688", "4755"].iter().all(|wrong| mode(wrong).is_err()));
        assert!(["www-data", "33:33", ":adm"].iter().all(|right| owner(right).is_ok()));
        assert!(["", ":", "www:", "a:b:c"].iter().all(|wrong| owner(wrong).is_err()));
    }

    #[test]
    fn ports_of_both_sides() {
        assert_eq!(ports("22"), Ok(Ports { local: 22, remote: 22 }));
        assert_eq!(ports("0:22"), Ok(Ports { local: 0, remote: 22 }));
        assert!(["", "0", "ssh", "1:2:3", "70000", "22:"].iter().all(|wrong| ports(wrong).is_err()));
    }

    #[test]
    fn a_file_goes_to_named_or_picked_workers() {
        let parse = |words: &[&str]| Args::try_parse_from([&["longshore", "file", "send"][..], words].concat());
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
