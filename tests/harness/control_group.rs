//! A group of control nodes on loopback addresses that discover each other by IP address and connect over plain TCP.

use crate::harness::cluster::Subnet;
use crate::harness::http::{self, HttpResponse};
use crate::harness::process::{BINARY, Cli, Process, wait_for};
use crate::harness::scale::within;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// The port of every node's plain TCP listener.
const PORT: u16 = 8140;

/// A test cluster of control nodes without workers. Node `index` has the address `subnet.host(index + 1)`.
pub(crate) struct ControlGroup {
    // Declared before `dir` so that the nodes are dropped first: they print their logs from `dir` if the test fails.
    pub(crate) nodes: Vec<Process>,
    pub(crate) subnet: Subnet,
    pub(crate) dir: TempDir,
    /// Text appended to every node's configuration.
    extra_config: String,
}

impl ControlGroup {
    /// Generates the cluster's secrets without starting a node.
    pub(crate) fn new(extra_config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let secrets_dir = dir.path().join("made");
        let init = ["init", "--cluster", "test", "--iterations", "4096"];
        let output = Command::new(BINARY).args(init).arg(&secrets_dir).output().unwrap();
        assert!(output.status.success(), "init: {}", String::from_utf8_lossy(&output.stderr));
        Self { nodes: Vec::new(), subnet: Subnet::allocate(), dir, extra_config: extra_config.to_owned() }
    }

    /// Starts `count` nodes and waits until all are members. The first node bootstraps the cluster and is the seed for
    /// the others.
    pub(crate) fn start(count: usize, extra_config: &str) -> Self {
        let mut group = Self::new(extra_config);
        for index in 0..count {
            group.add(&[0]);
            group.nodes[index].start(if index == 0 { &["--bootstrap"] } else { &[] });
        }
        group.wait_members(count);
        for index in 0..count {
            group.wait_membership_stable(index);
        }
        group
    }

    /// Waits until node `index` reports the desired number of voters and no membership change in progress.
    fn wait_membership_stable(&self, index: usize) {
        wait_for("the desired number of voters", || {
            let status = self.get(index, "/v1/cluster")?;
            let members = status["members"].as_array().ok_or("no members")?;
            let voters = members.iter().filter(|member| member["role"] == "voter").count() as u64;
            let desired = status["voters_wanted"].as_u64().map(|desired| desired.min(members.len() as u64));
            let settled = status["voters_changing"] == false && desired == Some(voters);
            if settled { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Configures another node and returns its index. `seeds` are its seed nodes' indexes, which need not exist.
    pub(crate) fn add(&mut self, seeds: &[u8]) -> usize {
        let seeds: Vec<String> = seeds.iter().map(|seed| format!("{:?}", self.uri(*seed))).collect();
        self.configure(&format!("discovery = [{}]", seeds.join(", ")))
    }

    /// Configures another node with the line `discovery` in its `[cluster]` section, and returns its index.
    pub(crate) fn configure(&mut self, discovery: &str) -> usize {
        let index = self.nodes.len();
        let name = format!("control-{}", index + 1);
        let config = format!(
            r#"[node]
name = "{name}"
roles = ["control"]
data_dir = "{data}"
[cluster]
name = "test"
{discovery}
[auth]
secret_file = "{made}/control.secret"
verifiers_file = "{made}/verifiers.json"
[[listen]]
uri = "{uri}"
[api]
listen = "{ip}:8138"
{extra}
"#,
            data = self.data_dir(index).display(),
            made = self.dir.path().join("made").display(),
            uri = self.uri(u8::try_from(index).unwrap()),
            ip = self.subnet.host(u8::try_from(index + 1).unwrap()),
            extra = self.extra_config,
        );
        let file = self.dir.path().join(format!("{name}.toml"));
        std::fs::write(&file, config).unwrap();
        self.nodes.push(Process::new(&name, file));
        index
    }

    /// Returns the URI on which node `index` listens for peers.
    fn uri(&self, index: u8) -> String {
        format!("longshore://{}:{PORT};transport=tcp", self.subnet.host(index + 1))
    }

    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("data-{}", index + 1))
    }

    pub(crate) fn api_socket(&self, index: usize) -> PathBuf {
        self.data_dir(index).join("api.sock")
    }

    /// Returns a CLI that targets the API of node `index`.
    pub(crate) fn cli(&self, index: usize) -> Cli {
        Cli::for_socket(&self.api_socket(index))
    }

    /// Sends one request to the API of node `index`.
    pub(crate) fn call(&self, index: usize, method: &str, path: &str, body: &[u8]) -> Result<HttpResponse, String> {
        http::call(self.api_socket(index), method, path, body)
    }

    /// Sends `GET path` to node `index` and returns the JSON body of a successful response.
    pub(crate) fn get(&self, index: usize, path: &str) -> Result<Value, String> {
        self.call(index, "GET", path, b"")?.success_json()
    }

    /// Returns the members according to node `index`, omitting nodes that have no role in the Raft group.
    pub(crate) fn members(&self, index: usize) -> Result<Vec<Value>, String> {
        let status = self.get(index, "/v1/cluster")?;
        let members = status["members"].as_array().ok_or("no members")?.iter();
        Ok(members.filter(|member| member["role"].is_string()).cloned().collect())
    }

    /// Returns the member record of node `index` according to node `seen_by`, or an error unless it is a live member.
    pub(crate) fn live_member(&self, index: usize, seen_by: usize) -> Result<Value, String> {
        let members = self.members(seen_by)?;
        let name = &self.nodes[index].name;
        let found = members.iter().find(|member| member["name"] == **name && member["alive"] == true);
        found.cloned().ok_or_else(|| format!("{name} is not a live member of {members:#?}"))
    }

    /// Waits until node 0 reports `count` live members, the desired number of voters, and a leader.
    pub(crate) fn wait_members(&self, count: usize) {
        wait_for(&format!("{count} members"), || {
            let desired = self.get(0, "/v1/cluster/voters")?["voters"].as_u64().ok_or("no cluster yet")?;
            let members = self.members(0)?;
            let live = members.iter().filter(|member| member["alive"] == true);
            let voters = live.clone().filter(|member| member["role"] == "voter").count();
            self.leader(0)?;
            let is_complete = live.count() == count && voters == count.min(usize::try_from(desired).unwrap());
            if is_complete { Ok(()) } else { Err(format!("{members:#?}")) }
        });
    }

    /// Returns the index of the leader according to node `index`.
    pub(crate) fn leader(&self, index: usize) -> Result<usize, String> {
        let status = self.get(index, "/v1/cluster")?;
        let name = status["leader_name"].as_str().ok_or_else(|| format!("no leader in {status}"))?;
        self.nodes.iter().position(|node| node.name == name).ok_or_else(|| format!("{name} is unknown"))
    }

    /// Waits until both node `index` and node `seen_by` list node `index` as a live member, and returns its record.
    pub(crate) fn wait_joined(&self, index: usize, seen_by: usize, target: Duration) -> Value {
        within(target, format!("{} joins", self.nodes[index].name), || {
            self.live_member(index, index)?;
            self.live_member(index, seen_by)
        })
    }
}

/// Replaces `to` with a copy of the data directory `from`. A running node renames its temporary files, which makes `cp`
/// fail.
pub(crate) fn copy_disk(from: &Path, to: &Path) {
    wait_for("a complete copy", || {
        drop(std::fs::remove_dir_all(to));
        let output = Command::new("cp").arg("-a").args([from, to]).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Waits until `status` lists exactly these kinds of problems with the control nodes, and returns their messages.
pub(crate) fn wait_group_problems(cli: &Cli, expected: &[&str]) -> String {
    let is_of_group =
        |kind: &str| ["control_node_", "voters_", "clock_", "no_quorum"].iter().any(|it| kind.starts_with(it));
    wait_for(&format!("the problems {expected:?}"), || {
        let listed = cli.get("/v1/problems")?;
        let problems = listed["problems"].as_array().ok_or("no list")?.iter();
        let problems =
            problems.filter_map(|it| it["kind"].as_str().filter(|kind| is_of_group(kind)).zip(it["message"].as_str()));
        let (kinds, messages): (BTreeSet<_>, Vec<_>) = problems.unzip();
        if kinds == expected.iter().copied().collect() { Ok(messages.join("\n")) } else { Err(listed.to_string()) }
    })
}
