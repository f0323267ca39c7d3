//! Executes script commands. Nodes are referred to by name; ids, boot ids and log indexes are assigned in order.
//!
//! Arguments are separated by spaces unless quoted, and `key=value` words are options. `retry` proposes the last
//! command again with the same request id, `reload` round-trips the state through a snapshot, and `skip N` advances the
//! log index.

use longshore_state::{
    CloneAlarm, Command, ControlNode, Deadlines, Holder, InstanceSpec, JoinGrant, LEVEL, Proposal, Scope, State, Token,
    WorkerNode, placement, snapshot,
};
use longshore_wire::app::{Flow, MANIFEST_FORMAT, Manifest};
use longshore_wire::credential::Verifier;
use longshore_wire::kv::{Condition, KvRequest};
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{NodeState, TaskState, TaskStatus};
use longshore_wire::{ClusterId, Digest, Epoch, NodeId, RequestId, Role};
use serde_json::Value;
use show::show_outcome;
use std::collections::BTreeMap;
use std::fmt::Write as _;

#[path = "coverage.rs"]
mod coverage;
#[path = "flows.rs"]
mod flows;
#[path = "kv.rs"]
mod kv;
#[path = "node_settings.rs"]
mod node_settings;
#[path = "secrets.rs"]
mod secrets;
#[path = "show.rs"]
mod show;

/// Runs one script against a state machine, and collects the output.
#[derive(Default)]
pub(crate) struct Runner {
    state: State,
    /// The last log index. `skip` advances it.
    index: u64,
    /// How many request ids have been issued.
    requests: u128,
    /// The id of each node name that the script has mentioned.
    ids: BTreeMap<String, NodeId>,
    /// The most recent proposal, which `retry` repeats.
    last: Option<Proposal>,
    /// The text that the script has printed since the last `take_output`.
    output: String,
    saved_plan: Option<Command>,
    placer: placement::Placer,
    /// The leader's timers, which produce commands when they are due.
    deadlines: Deadlines,
    /// The leader's clock.
    clock_ms: u64,
}

/// A parsed command line: its positional words and its options.
struct Line {
    /// The positional words, starting with the command name.
    words: Vec<String>,
    /// The values of the `key=value` options, by key.
    options: BTreeMap<String, String>,
}

impl Line {
    fn parse(line: &str) -> Self {
        let mut words = vec![];
        let mut options = BTreeMap::new();
        for word in split_words(line) {
            match word.split_once('=') {
                Some((key, value)) if key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'.') => {
                    options.insert(key.to_owned(), value.to_owned());
                }
                _ => words.push(word),
            }
        }
        Self { words, options }
    }

    /// The positional word at `number`, where 0 is the command. Empty if there is none.
    fn word(&self, number: usize) -> &str {
        self.words.get(number).map_or("", String::as_str)
    }

    /// The value of an option. Empty if it is not given.
    fn option(&self, key: &str) -> &str {
        self.options.get(key).map_or("", String::as_str)
    }

    /// The numeric value of the option `key`, or `default` if it is not given.
    fn number(&self, key: &str, default: u64) -> u64 {
        self.options.get(key).map_or(default, |text| text.parse().unwrap())
    }

    /// The comma-separated items of an option.
    fn list(&self, key: &str) -> Vec<String> {
        self.option(key).split(',').filter(|part| !part.is_empty()).map(str::to_owned).collect()
    }
}

fn split_words(line: &str) -> Vec<String> {
    let mut words = vec![];
    let mut word: Option<String> = None;
    let mut quoted = false;
    for character in line.chars() {
        match character {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' if !quoted => words.extend(word.take()),
            other => word.get_or_insert_default().push(other),
        }
    }
    words.extend(word);
    words
}

impl Runner {
    pub(crate) fn take_output(&mut self) -> String {
        std::mem::take(&mut self.output)
    }

    /// Executes one line of a script.
    pub(crate) fn run(&mut self, text: &str) {
        let line = Line::parse(text);
        match line.word(0) {
            "skip" => self.index += line.word(1).parse::<u64>().unwrap(),
            "retry" => self.retry(),
            "recover" => self.recover(),
            "reload" => self.reload(),
            "nodes" => self.show_nodes(),
            "owners" => self.show_owners(),
            "apps" => self.show_apps(),
            "instances" => self.show_instances(),
            "tasks" => self.show_tasks(),
            "specs" => self.show_specs(line.word(1)),
            "levels" => self.show_levels(),
            "find" => self.find(line.word(1)),
            "select" => self.select(line.option("where")),
            "task-views" => self.show_views(line.number("now", 0)),
            "get" => self.get(line.word(1)),
            "list" => self.list(&line),
            "watch" => self.watch(&line),
            "leases" => self.show_leases(),
            "advance" => self.advance_clock(line.word(1).parse().unwrap()),
            "flow" => self.show_flow(line.word(1)),
            "grants" => self.show_grants(&line),
            "coverage" => self.show_coverage(),
            "plan" => self.plan(),
            // `save-plan COMMAND…` plans a command, which `commit-plan` commits later.
            "save-plan" => {
                let command = self.command(&Line::parse(text.split_once(' ').unwrap().1)).unwrap();
                self.saved_plan = Some(self.state.rollouts().plan(command).unwrap());
            }
            "secrets" => self.show_secrets(),
            "credentials" => self.show_credentials(),
            "own-secrets" => self.show_own_secrets(line.word(1), line.word(2)),
            _ => {
                let command = self.command(&line).unwrap_or_else(|| panic!("unknown script command '{text}'"));
                self.commit(command, line.options.get("clock").map(|millis| millis.parse().unwrap()));
            }
        }
    }

    /// Applies a command with a new request id, and prints its outcome. The default time is a second per log entry.
    fn commit(&mut self, command: Command, now_ms: Option<u64>) {
        self.requests += 1;
        let request_id = RequestId::from_u128(self.requests);
        let now_ms = now_ms.unwrap_or(1_000 * self.index);
        match self.state.rollouts().plan(command) {
            Ok(command) => self.propose(Proposal { request_id, since: self.index, now_ms, command }),
            Err(failure) => self.print(&show_outcome(&Err(failure))),
        }
    }

    /// Applies a proposal as the next log entry, prints its outcome, and saves it for `retry`.
    fn propose(&mut self, proposal: Proposal) {
        self.index += 1;
        // As on a real control node, the cluster starts at the current level, and a worker's level is recorded at once.
        let level = match &proposal.command {
            Command::RegisterControl(it) if it.level == LEVEL && self.state.level() < LEVEL => {
                Some(Command::SetLevel { level: LEVEL })
            }
            Command::RegisterWorker(it) => Some(Command::SetWorkerLevel { node: it.node, boot: it.boot, level: LEVEL }),
            _ => None,
        };
        let request_id = RequestId::from_u128(u128::from(self.index) << 64);
        let level = level.map(|command| Proposal { request_id, command, ..proposal.clone() });
        let outcome =
            self.state.apply(self.index, &Vec::from_iter(std::iter::once(proposal.clone()).chain(level))).remove(0);
        self.last = Some(proposal);
        self.print(&show_outcome(&outcome));
    }

    fn print(&mut self, text: &str) {
        writeln!(self.output, "{text}").unwrap();
    }

    /// The id of the node with this name, assigned on first use.
    fn id(&mut self, name: &str) -> NodeId {
        let next = NodeId::from_u128((0x0192_3c1a << 96) | (self.ids.len() as u128 + 1));
        *self.ids.entry(name.to_owned()).or_insert(next)
    }

    /// The ids of the nodes with these names.
    fn nodes(&mut self, names: &[String]) -> Vec<NodeId> {
        names.iter().map(|name| self.id(name)).collect()
    }

    /// The name by which the script refers to this node.
    fn name(&self, id: NodeId) -> String {
        self.ids.iter().find(|(_, other)| **other == id).map_or_else(|| id.to_string(), |(name, _)| name.clone())
    }

    /// The line's `epoch` option, or else the worker's current epoch.
    fn epoch(&self, line: &Line, worker: NodeId) -> Epoch {
        Epoch(line.number("epoch", self.state.nodes().owner_of(worker).map_or(0, |(_, epoch)| epoch.0)))
    }

    /// Parses a line that proposes a command. Returns `None` if its first word is unknown.
    fn command(&mut self, line: &Line) -> Option<Command> {
        let first = line.word(1).to_owned();
        Some(match line.word(0) {
            "init" => Command::InitCluster {
                cluster_id: ClusterId::from_u128(line.number("id", 1).into()),
                name: first,
                verifiers: line.list("credentials").iter().map(|name| verifier(name, line)).collect(),
            },
            "control" => self.control(&first, line),
            "worker" => self.worker(&first, line),
            "connected" => self.connected(&first, line),
            "alive" => Command::SetAlive { node: self.id(&first), alive: line.word(2) == "yes" },
            "ring" => Command::SetRing { owners: self.nodes(&line.words[1..]) },
            "voters" => Command::SetVoters { desired: first.parse().unwrap() },
            "remove" => Command::RemoveNode { node: self.id(&first) },
            "desired-state" => self.set_desired_state(line),
            "label" => self.label(line),
            "admit" => self.admit(line),
            "remove-expired" => Command::RemoveExpiredWorkers { workers: self.nodes(&line.words[1..]) },
            "worker-limit" => Command::SetWorkerLimit { workers: first.parse().ok() },
            "level" => Command::SetLevel { level: first.parse().unwrap() },
            "put" => Command::Kv(KvRequest::put(first, line.word(2))),
            "delete" => Command::Kv(KvRequest::delete(first)),
            "cas" => Command::Kv(KvRequest::Put {
                key: first,
                value: line.word(2).into(),
                lease: None,
                expect: Some(parse_expectation(line.word(3))),
            }),
            "txn" => Command::Txn(kv::txn(&line.words[1..])),
            "grant" => Command::GrantLease { ttl_ms: first.parse().unwrap() },
            "renew" => Command::RenewLease { lease: first.parse().unwrap() },
            "end-lease" => {
                Command::RevokeLease { lease: first.parse().unwrap(), renewals: Some(line.number("renewals", 0)) }
            }
            "revoke-lease" => Command::RevokeLease { lease: first.parse().unwrap(), renewals: None },
            "quota" => Command::SetQuota { bytes: first.parse().ok() },
            "write-limit" => Command::SetWriteLimit { writes: first.parse().ok() },
            "install" => install(&first, line),
            "remove-app" => Command::RemoveApp { app: first },
            "start" => Command::StartInstance(start(&first, line)),
            "report" => self.report(&first, line),
            "credential" => self.credential(&first, line),
            "add-secret" => Command::AddSecret { verifier: verifier(&first, line) },
            "retire" => Command::RetireSecret { credential: first, secret: line.word(2).parse().unwrap() },
            "revoke" => Command::RevokeCredential { credential: first },
            "own-secret" => Command::AddOwnSecret {
                node: self.id(&first),
                secret: line.word(2).parse().unwrap(),
                verifier: verifier(line.word(3), line),
            },
            "token" => Command::CreateToken(join_token(first, line)),
            "secret" => secrets::command(line),
            "revoke-token" => Command::RevokeToken { name: first },
            "join" => {
                let (name, verifier) = (line.word(2).into(), verifier(line.option("as"), line));
                Command::Join { token: first, name, labels: None, verifier }
            }
            "bind" => Command::BindCredential { credential: first, node: self.id(line.word(2)) },
            _ => return self.flow_command(line),
        })
    }

    /// `control NAME [node=NODE] [boot=1] [level=N] [release=0.1.0]`
    fn control(&mut self, name: &str, line: &Line) -> Command {
        Command::RegisterControl(ControlNode {
            node: self.id(line.options.get("node").map_or(name, String::as_str)),
            name: name.to_owned(),
            boot: RequestId::from_u128(line.number("boot", 1).into()),
            addresses: vec![],
            release: line.options.get("release").map_or("0.1.0", String::as_str).to_owned(),
            level: u32::try_from(line.number("level", LEVEL.into())).unwrap(),
        })
    }

    /// `worker NAME [node=NODE] [boot=1] [labels=TEXT] [runtimes=exec,…] [missing=RUNTIME,…] [by=CREDENTIAL]
    /// [ephemeral=yes] [long=FIELD]`. `long` makes that field exceed its limit.
    fn worker(&mut self, name: &str, line: &Line) -> Command {
        let runtimes = if line.options.contains_key("runtimes") { line.list("runtimes") } else { vec!["exec".into()] };
        let mut worker = WorkerNode {
            node: self.id(line.options.get("node").map_or(name, String::as_str)),
            name: name.to_owned(),
            boot: RequestId::from_u128(line.number("boot", 1).into()),
            labels: line.option("labels").parse().unwrap(),
            release: "0.1.0".into(),
            runtimes: runtimes.into_iter().map(Into::into).collect(),
            missing_runtimes: line.list("missing").into_iter().map(Into::into).collect(),
            addresses: vec![],
            credential: line.options.get("by").map_or("worker", String::as_str).to_owned(),
            secret: u32::try_from(line.number("secret", 1)).unwrap(),
            ephemeral: line.option("ephemeral") == "yes",
        };
        match line.option("long") {
            "name" => worker.name = "x".repeat(129),
            "release" => worker.release = "x".repeat(65),
            "runtimes" => worker.runtimes = vec!["x".repeat(1025).into()],
            "addresses" => worker.addresses = vec!["longshore://a".parse().unwrap(); 5],
            _ => (),
        }
        Command::RegisterWorker(worker)
    }

    /// `connected WORKER STATE [since=0] [epoch=N] [owner=CONTROL] [transport=wss] [clone=BOOT]`
    fn connected(&mut self, worker: &str, line: &Line) -> Command {
        let node = self.id(worker);
        let owner = match line.option("owner") {
            "" => self.state.nodes().owner_of(node).map_or_else(NodeId::default, |(owner, _)| owner),
            name => self.id(name),
        };
        Command::SetConnected {
            node,
            epoch: self.epoch(line, node),
            owner,
            state: node_state(line.word(2)),
            since_ms: line.number("since", 0),
            transport: line.option("transport").to_owned(),
            remote: None,
            clone: (!line.option("clone").is_empty())
                .then(|| CloneAlarm { boot: RequestId::from_u128(line.number("clone", 0).into()), remote: None }),
        }
    }

    /// `report WORKER [epoch=N] [ended=none] STATUS…`: a full report. `ended=none` simulates a report that was built
    /// before any task had to stop.
    fn report(&mut self, worker: &str, line: &Line) -> Command {
        let node = self.id(worker);
        let tasks: Vec<TaskStatus> = line.words[2..].iter().map(|word| self.status(word)).collect();
        let is_stale = line.option("ended") == "none";
        let ended = if is_stale { Vec::new() } else { self.state.flows().tasks().ended_on(node, &tasks) };
        Command::ReportTasks { node, epoch: self.epoch(line, node), tasks, ended }
    }

    /// `credential NAME [role=worker] [node=NODE] [awaits=NAME] [key=1] [salt=16] [rounds=4096] [keys=32]`
    fn credential(&mut self, name: &str, line: &Line) -> Command {
        let holder = match (line.option("node"), line.option("awaits")) {
            ("", "") => None,
            ("", awaited) => Some(Holder::Awaited(awaited.to_owned())),
            (node, _) => Some(Holder::Node(self.id(node))),
        };
        Command::CreateCredential { verifier: verifier(name, line), holder }
    }

    /// Retries the last proposal with the same request id.
    fn retry(&mut self) {
        let last = self.last.clone().unwrap();
        self.propose(last);
    }

    /// Round-trips the state through a snapshot, and resets the placer and the deadlines as a new leader would.
    fn reload(&mut self) {
        let mut bytes = vec![];
        snapshot::write(&self.state, b"", &mut bytes).unwrap();
        self.state = snapshot::read(&mut bytes.as_slice()).unwrap().0;
        self.placer = placement::Placer::default();
        self.deadlines = Deadlines::default();
    }

    /// `find TEXT`: prints the node that the text identifies. `FIRST` stands for the first node's id.
    fn find(&mut self, text: &str) {
        let first = self.state.nodes().iter().next().map(|node| node.id.to_string()).unwrap_or_default();
        let found = self.state.nodes().find_node(&text.replace("FIRST", &first));
        let text = found.map_or_else(|failure| format!("{}: {failure}", failure.code), |node| node.name.clone());
        self.print(&text);
    }
}

/// Parses the condition of `cas`: `absent` or a revision.
fn parse_expectation(text: &str) -> Condition {
    if text == "absent" { Condition::Absent } else { Condition::Revision(text.parse().unwrap()) }
}

/// `install APP [digest=N] [runtime=exec] [args=a,b] [required=c,d] [format=1] [data=keep] [topics=a,b]`. The app has
/// the flows `main`, which takes the arguments, and `side`.
fn install(app: &str, line: &Line) -> Command {
    let flow = |args| Flow {
        settings: TaskSettings { entry: vec!["./run".into()], schedule: flows::schedule(line), ..Default::default() },
        args,
        secrets: line.list("secrets").into_iter().collect(),
        topics: line.list("topics").into_iter().collect(),
        data: serde_json::from_value(line.option("data").into()).unwrap_or_default(),
        ..Flow::default()
    };
    let optional = line.list("args").into_iter().map(|name| (name, Value::from("default")));
    let args = optional.chain(line.list("required").into_iter().map(|name| (name, Value::Null))).collect();
    let manifest = Manifest {
        format: u32::try_from(line.number("format", MANIFEST_FORMAT.into())).unwrap(),
        name: app.to_owned(),
        sha256: Digest([0; 32]),
        runtime: line.options.get("runtime").map_or("exec", String::as_str).into(),
        flows: BTreeMap::from([("main".to_owned(), flow(args)), ("side".to_owned(), flow(BTreeMap::new()))]),
        requests: BTreeMap::new(),
        files: vec![],
    };
    let digest = Digest([u8::try_from(line.number("digest", 1)).unwrap(); 32]);
    Command::InstallApp { manifest, digest, size: 100, details: Default::default() }
}

/// `start INSTANCE app=A [flow=main] [on=all] [where=SELECTOR] [lost=wait] [lease=MS] [paused=yes] [arg.NAME=VALUE]…`
fn start(instance: &str, line: &Line) -> InstanceSpec {
    let option_or = |key: &str, default: &str| line.options.get(key).map_or(default, String::as_str).to_owned();
    let args = line.options.iter().filter_map(|(key, value)| Some((key.strip_prefix("arg.")?, value)));
    InstanceSpec {
        version: line.option("version").parse().ok(),
        instance: instance.to_owned(),
        app: option_or("app", ""),
        flow: option_or("flow", "main"),
        args: args.map(|(key, value)| (key.to_owned(), Value::from(value.as_str()))).collect(),
        selector: option_or("where", ""),
        when_lost: serde_json::from_value(line.option("lost").into()).ok(),
        lease: line.option("lease").parse::<u64>().ok().map(|millis| millis.try_into().unwrap()),
        paused: line.option("paused") == "yes",
        ..InstanceSpec::default()
    }
    .with_on(&option_or("on", "all"))
    .unwrap()
}

/// Builds a verifier. Its role is the `role` option, or else the credential's name up to the first `-`.
fn verifier(name: &str, line: &Line) -> Verifier {
    let role = line.options.get("role").map_or_else(|| name.split('-').next().unwrap_or(""), String::as_str);
    let size = |key, default| usize::try_from(line.number(key, default)).unwrap();
    Verifier {
        credential: name.to_owned(),
        role: role.parse().unwrap(),
        salt: vec![7; size("salt", 16)],
        iterations: u32::try_from(line.number("rounds", 4096)).unwrap(),
        stored_key: vec![u8::try_from(line.number("key", 1)).unwrap(); size("keys", 32)],
        server_key: vec![2; 32],
    }
}

/// `token NAME uses=N expires=MS [labels=…]`: creates a join token.
fn join_token(name: String, line: &Line) -> Token {
    let verifier = Verifier { role: Role::Joiner, ..verifier("worker", line) };
    let labels = line.option("labels").parse().unwrap();
    let join = JoinGrant {
        hold: false,
        verifier,
        uses: line.number("uses", 0).try_into().unwrap(),
        used: 0,
        used_ms: None,
        labels,
        replaces: None,
    };
    let expires_ms = Some(line.number("expires", u64::MAX));
    Token {
        name,
        scope: Scope::Join,
        digest: Digest([0; 32]),
        created_ms: 0,
        expires_ms,
        join: Some(join),
        selector: None,
        maker: None,
        login: None,
    }
}

/// Parses a node state as written in a script.
fn node_state(text: &str) -> NodeState {
    serde_json::from_value(text.into()).unwrap()
}

/// Parses a task state as written in a script.
fn task_state(text: &str) -> TaskState {
    serde_json::from_value(text.into()).unwrap()
}
