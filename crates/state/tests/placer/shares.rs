//! Tests that narrow rights come with a share of each quota, and that plain rights keep what release 0.5.0 allowed.

use super::fixture::Fixture;
use super::{commit, id};
use longshore_state::{Command, InstanceSpec, LEVEL, OutboxCommand, Outcome, TopicCommand, Writer};
use longshore_wire::kv::{KvRequest, Txn, TxnOp};
use longshore_wire::level::{SAFE_CHANGES, SAFE_DEFAULTS};
use longshore_wire::outbox::{BufferedAppend, OutboxBatch};
use longshore_wire::topic::{Append, Commit, CommitOffset, NewRecord, Retention};
use longshore_wire::{Code, Digest, RequestId};
use serde_json::{Value, json};

/// Installs a version of `app` with these flows, and starts each under its own name: `office` on worker 2, and the
/// others on all workers.
fn start_flows(fixture: &mut Fixture, digest: Digest, flows: &Value) {
    let manifest =
        json!({"format": 1, "name": "app", "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
    fixture.run(Command::InstallApp {
        manifest: serde_json::from_value(manifest).unwrap(),
        digest,
        size: 1,
        details: Default::default(),
    });
    for name in flows.as_object().unwrap().keys() {
        let selector = if name == "office" { "name=w2" } else { "" }.to_owned();
        let (instance, flow, on) = (name.clone(), name.clone(), "all".parse().unwrap());
        let spec = InstanceSpec { instance, app: "app".into(), flow, on, selector, ..InstanceSpec::default() };
        fixture.run(Command::StartInstance(spec));
    }
}

fn with_sales(level: u32) -> Fixture {
    let mut fixture = Fixture::at_level("keep", level);
    fixture.run(Command::Topic(TopicCommand::Create { topic: "sales".into(), partitions: None, keep: None }));
    fixture
}

/// Three workers run `till`, which has narrow rights. Worker 2 also runs `office`, which has plain ones.
fn chain() -> Fixture {
    let mut fixture = with_sales(LEVEL);
    let till =
        json!({"args": {}, "topics": ["sales"], "topic_rights": {"sales": ["append", "commit"]}, "keys": "site"});
    let office = json!({"args": {}, "topics": ["sales"]});
    start_flows(&mut fixture, Digest([7; 32]), &json!({"till": till, "office": office}));
    fixture
}

fn write(fixture: &mut Fixture, (instance, worker): (&str, usize), write: Command) -> Outcome {
    let task = fixture.state.flows().tasks().on(id(worker)).find(|task| task.instance == instance).unwrap();
    let writer = Writer { task: task.id.clone(), app: task.app.clone(), node: task.node };
    commit(&mut fixture.state, Command::ByTask { writer, write: Box::new(write) })
}

/// Repeats a write until it is refused, and returns how many were accepted.
fn fill(fixture: &mut Fixture, task: (&str, usize), command: impl Fn(usize) -> Command) -> usize {
    (0..9000).take_while(|number| write(fixture, task, command(*number)).is_ok()).count()
}

/// Delivers a record that counts as 1,000 bytes.
fn deliver(fixture: &mut Fixture, worker: usize) -> Outcome {
    let records = vec![NewRecord { value: vec![0; 967], ..NewRecord::default() }];
    let batch = OutboxBatch {
        app: "app".into(),
        topic: "sales".into(),
        stream: RequestId::from_u128(fixture.state.applied().into()),
        appends: vec![BufferedAppend { written_ms: 1, records }],
        ..OutboxBatch::default()
    };
    commit(&mut fixture.state, Command::Outbox(OutboxCommand::Deliver { node: id(worker), batch }))
}

fn deliver_all(fixture: &mut Fixture, worker: usize) -> usize {
    (0..200).take_while(|_| deliver(fixture, worker).is_ok()).count()
}

fn join(group: &str) -> Command {
    Command::Topic(TopicCommand::Commit(Commit { topic: "sales".into(), group: group.into(), ..Commit::default() }))
}

fn in_txn(op: TxnOp) -> Command {
    Command::Txn(Txn { then: vec![op], ..Txn::default() })
}

#[test]
fn site_leaves_half_of_the_key_quota_to_others() {
    let mut fixture = chain();
    fixture.run(Command::SetQuota { bytes: Some(32 << 16) });
    let put = |key: String| Command::Kv(KvRequest::put(key.as_str(), vec![0; (1 << 16) - key.len()]));
    assert_eq!(fill(&mut fixture, ("till", 0), |n| put(format!("apps/app/sites/ulm/{n}"))), 16);
    fixture.reload();
    let small = TxnOp::Put { key: "apps/app/sites/ulm/x".into(), value: vec![], lease: None };
    let refusal = write(&mut fixture, ("till", 0), in_txn(small.clone())).unwrap_err();
    assert!(refusal.code == Code::TooLarge && refusal.message.contains("site 'ulm' has used its share"), "{refusal}");
    assert!(write(&mut fixture, ("till", 0), put("apps/app/sites/ulm/0".into())).is_ok(), "the site does not grow");
    assert_eq!(fill(&mut fixture, ("till", 1), |n| put(format!("apps/app/sites/bonn/{n}"))), 2);
    assert_eq!(fill(&mut fixture, ("office", 2), |n| put(format!("apps/app/sites/hq/{n}"))), 14);
    for n in 1..16 {
        fixture.run(Command::Kv(KvRequest::delete(format!("apps/app/sites/ulm/{n}").as_str())));
    }
    assert!(write(&mut fixture, ("till", 0), in_txn(small)).is_ok());
}

#[test]
fn worker_leaves_half_of_the_topic_quota_to_others() {
    let mut fixture = chain();
    fixture.run(Command::Topic(TopicCommand::SetQuota { bytes: Some(160_000) }));
    assert_eq!(deliver_all(&mut fixture, 0), 80);
    fixture.reload();
    let append = Append { topic: "sales".into(), records: vec![NewRecord::default()] };
    for command in [Command::Append(append.clone()), in_txn(TxnOp::Append(append))] {
        let refusal = write(&mut fixture, ("till", 0), command).unwrap_err();
        assert!(refusal.code == Code::NoSpace && refusal.message.contains("'w0' has used its share"), "{refusal}");
    }
    assert_eq!([1, 2].map(|worker| deliver_all(&mut fixture, worker)), [10, 70]);

    let keep = |keep| Command::Topic(TopicCommand::SetRetention { topic: "sales".into(), keep });
    let offsets = vec![CommitOffset { partition: 0, offset: 80, expect: None, last_seek: None }];
    let consume = Commit { topic: "sales".into(), group: "billing".into(), offsets, ..Commit::default() };
    fixture.run(keep(Retention::Consumed));
    fixture.run(Command::Topic(TopicCommand::Commit(consume)));
    assert_eq!([0, 1].map(|worker| deliver_all(&mut fixture, worker)), [10, 0], "consumed records free a share");
    fixture.run(keep(Retention::Records(80)));
    fixture.run(keep(Retention::All));
    assert_eq!([0, 1].map(|worker| deliver_all(&mut fixture, worker)), [0, 10], "and so does retention");
}

#[test]
fn only_narrow_rights_have_a_share_of_the_leases() {
    let mut fixture = chain();
    let grant = |_| Command::GrantLease { ttl_ms: 1000 };
    assert_eq!(fill(&mut fixture, ("office", 2), grant), 9000);
    assert!(write(&mut fixture, ("till", 2), grant(0)).unwrap_err().message.contains("for one worker"));
}

#[test]
fn plain_topic_may_exceed_the_share_of_groups_but_leaves_a_quarter() {
    let mut fixture = chain();
    assert_eq!(fill(&mut fixture, ("till", 0), |n| join(&format!("a{n}"))), 64);
    assert_eq!(fill(&mut fixture, ("office", 2), |n| join(&format!("b{n}"))), 768 - 64);
    assert_eq!(fill(&mut fixture, ("till", 1), |n| join(&format!("c{n}"))), 64);
    fixture.run(join("billing"));
}

/// A cluster that ran `send` and `idle` on all workers before feature level 10. Only `send` declares `sales`.
fn upgraded(level: u32, before: impl FnOnce(&mut Fixture)) -> Fixture {
    let mut fixture = with_sales(SAFE_CHANGES);
    let flows = json!({"send": {"args": {}, "topics": ["sales"]}, "idle": {"args": {}}});
    start_flows(&mut fixture, Digest([7; 32]), &flows);
    before(&mut fixture);
    fixture.run(Command::SetLevel { level });
    fixture
}

#[test]
fn group_from_before_the_upgrade_is_reported_once_and_then_belongs_to_its_app() {
    let mut fixture = upgraded(SAFE_DEFAULTS - 1, |fixture| fixture.run(join("report")));
    for worker in 0..3 {
        write(&mut fixture, ("send", worker), join("report")).unwrap();
        fixture.reload();
    }
    let events = fixture.state.events_after(0).filter(|event| event.kind == "topic.foreign_commit");
    assert_eq!(events.count(), 1);
}

#[test]
fn backlog_from_before_the_upgrade_is_delivered_until_the_worker_has_narrow_rights() {
    let mut fixture = upgraded(LEVEL, |fixture| fixture.stop("send"));
    assert!(deliver(&mut fixture, 0).is_ok());
    let flows = json!({"till": {"args": {}, "keys": "site"}, "office": {"args": {}, "topics": ["sales"]}});
    start_flows(&mut fixture, Digest([8; 32]), &flows);
    assert_eq!(deliver(&mut fixture, 0).unwrap_err().code, Code::Forbidden);
}
