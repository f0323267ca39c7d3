//! Tests of narrow rights, of the writer of records, and of the shares of consumer groups and leases.

use super::fixture::Fixture;
use super::{commit, connected, id, start};
use longshore_state::{
    Command, LEVEL, OutboxCommand, Outcome, Reply, TopicCommand, UpgradeOptions, UpgradeTarget, Writer,
};
use longshore_wire::kv::{Txn, TxnOp};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::outbox::{BufferedAppend, OutboxBatch};
use longshore_wire::rights::{KeyScope, TopicRight};
use longshore_wire::task::NodeState;
use longshore_wire::topic::{Append, Commit, Item, NewRecord, Read};
use longshore_wire::{Code, Digest, TaskId};
use serde_json::json;

/// Three workers that run `till`. It declares the topic `sales`, and only another flow of its app declares `prices`.
fn shops() -> Fixture {
    shops_at(LEVEL)
}

fn shops_at(level: u32) -> Fixture {
    let mut fixture = Fixture::at_level("keep", level);
    for topic in ["sales", "prices"] {
        fixture.run(Command::Topic(TopicCommand::Create { topic: topic.into(), partitions: None, keep: None }));
    }
    let flows = json!({"main": {"args": {}, "topics": ["sales"]}, "office": {"args": {}, "topics": ["prices"]}});
    let digest = Digest([7; 32]);
    let manifest =
        json!({"format": 1, "name": "app", "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
    fixture.run(Command::InstallApp {
        manifest: serde_json::from_value(manifest).unwrap(),
        digest,
        size: 1,
        details: Default::default(),
    });
    fixture.run(start("till", "all", ""));
    fixture
}

fn deliver(fixture: &mut Fixture, worker: usize, topic: &str) -> Outcome {
    let appends = vec![BufferedAppend { written_ms: 1, records: vec![NewRecord::default()] }];
    let batch = OutboxBatch { app: "app".into(), topic: topic.into(), appends, ..OutboxBatch::default() };
    commit(&mut fixture.state, Command::Outbox(OutboxCommand::Deliver { node: id(worker), batch }))
}

fn write(fixture: &mut Fixture, (app, worker): (&str, usize), write: Command) -> Outcome {
    let writer = Writer { task: TaskId(format!("{app}-{worker}")), app: app.into(), node: id(worker) };
    commit(&mut fixture.state, Command::ByTask { writer, write: Box::new(write) })
}

fn offsets(group: &str) -> Commit {
    Commit { topic: "sales".into(), group: group.into(), ..Commit::default() }
}

fn join(group: &str) -> Command {
    Command::Topic(TopicCommand::Commit(offsets(group)))
}

fn in_txn(op: TxnOp) -> Command {
    Command::Txn(Txn { then: vec![op], ..Txn::default() })
}

#[test]
fn worker_that_stays_on_an_old_version_loses_its_rights() {
    let mut fixture = shops();
    assert!(deliver(&mut fixture, 0, "sales").is_ok());
    assert_eq!(deliver(&mut fixture, 0, "prices").unwrap_err().code, Code::Forbidden, "the topic of another flow");
    fixture.run(connected(0, NodeState::NotConnected));
    let flow = json!({"args": {}, "topics": ["sales"], "topic_rights": {"sales": ["read"]}, "keys": "site"});
    fixture.install(Digest([8; 32]), &flow);
    let rights = |fixture: &Fixture| {
        let flows = fixture.state.flows();
        let task = flows.tasks().on(id(0)).next().unwrap();
        (
            TopicRight::ALL.map(|right| flows.rights().check_topic_right(task, "sales", right).is_ok()),
            flows.rights().key_scope(task),
        )
    };
    let (to, options) = (UpgradeTarget::Newest, UpgradeOptions::default());
    fixture.run(Command::Upgrade { instance: "till".into(), to, options, overrides: Default::default() });
    assert_eq!(rights(&fixture), ([true; 3], KeyScope::App), "the rollout has not finished");
    fixture.finish_rollout("till");
    assert_eq!(rights(&fixture), ([false, true, false], KeyScope::Site));
    assert!(deliver(&mut fixture, 0, "sales").unwrap_err().message.contains("the right 'append'"));
    fixture.stop("till");
    assert_eq!(deliver(&mut fixture, 1, "sales").unwrap_err().code, Code::Forbidden);
}

#[test]
fn ended_task_leaves_only_its_own_right_to_deliver() {
    let mut fixture = shops();
    fixture.stop("till");
    fixture.reload();
    assert_eq!(["sales", "prices"].map(|topic| deliver(&mut fixture, 0, topic).is_ok()), [true, false]);
}

#[test]
fn records_of_tasks_name_their_worker() {
    let mut fixture = shops();
    let append = Append { topic: "sales".into(), records: vec![NewRecord::default(); 2] };
    deliver(&mut fixture, 2, "sales").unwrap();
    write(&mut fixture, ("app", 0), Command::Append(append.clone())).unwrap();
    fixture.run(Command::Append(append.clone()));
    write(&mut fixture, ("app", 1), in_txn(TxnOp::Append(append))).unwrap();
    fixture.reload();
    let mut page = fixture
        .state
        .read_topic(&Read { topic: "sales".into(), limit: 9, ..Read::default() }, &longshore_state::NoFiles)
        .unwrap()
        .unwrap();
    page.pack();
    page.unpack();
    let nodes = page.items.into_iter().map(|item| if let Item::Record(record) = item { record.node } else { None });
    assert_eq!(Vec::from_iter(nodes.map(Option::unwrap_or_default)), ["w2", "w0", "w0", "", "", "w1", "w1"]);
}

#[test]
fn commit_for_the_group_of_another_app_or_an_operator_is_reported_once() {
    let mut fixture = shops_at(SAFE_DEFAULTS - 1);
    fixture.run(join("billing"));
    write(&mut fixture, ("office", 2), join("report")).unwrap();
    for _ in 0..2 {
        write(&mut fixture, ("app", 0), join("own")).unwrap();
        write(&mut fixture, ("app", 1), join("own")).unwrap();
        write(&mut fixture, ("app", 0), join("billing")).unwrap();
        write(&mut fixture, ("app", 1), in_txn(TxnOp::Commit(offsets("report")))).unwrap();
        fixture.reload();
    }
    let events = fixture.state.events_after(0).filter(|event| event.kind == "topic.foreign_commit");
    let expected = [
        "app-0 on w0 committed for group billing of topic sales, which an operator has created",
        "app-1 on w1 committed for group report of topic sales, which app office has created",
    ];
    assert_eq!(Vec::from_iter(events.map(|event| event.text)), expected);
}

#[test]
fn consumer_from_before_the_upgrade_keeps_a_group_until_that_is_assigned() {
    let mut fixture = shops_at(SAFE_DEFAULTS - 1);
    fixture.run(join("billing"));
    fixture.run(join("audit"));
    write(&mut fixture, ("app", 0), join("billing")).unwrap();
    let may_commit = |fixture: &Fixture| {
        let task = fixture.state.flows().tasks().of_instance("till").last().unwrap();
        ["billing", "audit", "new"].map(|group| fixture.state.check_group_owner(task, &offsets(group)).is_ok())
    };
    assert_eq!(may_commit(&fixture), [true; 3]);

    fixture.run(Command::SetLevel { level: SAFE_DEFAULTS });
    fixture.reload();
    assert_eq!(may_commit(&fixture), [true, false, true]);
    for (group, app) in [("billing", "office"), ("audit", "app")] {
        fixture.run(Command::Topic(TopicCommand::AssignGroup {
            topic: "sales".into(),
            group: group.into(),
            app: app.into(),
        }));
    }
    assert_eq!(may_commit(&fixture), [false, true, true]);
}

#[test]
fn default_quotas_start_from_the_stored_data_and_survive_a_snapshot() {
    const MIB: u64 = 1 << 20;
    let mut fixture = shops();
    let records = vec![NewRecord { value: vec![0; 500_000], ..NewRecord::default() }];
    (0..9).for_each(|_| fixture.run(Command::Append(Append { topic: "sales".into(), records: records.clone() })));
    let mut fit = |(memory, disk)| {
        fixture.run(fixture.state.default_quotas_update(memory, disk).unwrap());
        fixture.reload();
        assert_eq!(fixture.state.default_quotas_update(memory, disk), None);
        [fixture.state.kv_usage().1 / MIB, fixture.state.topics().usage().1 / MIB]
    };
    assert_eq!(
        [(448 * MIB, 996 * MIB), (MIB, MIB), (4096 * MIB, 80_000 * MIB)].map(&mut fit),
        [[448, 500], [32, 36], [1024, 40_002]]
    );
}

#[test]
fn sites_get_a_share_of_the_groups_and_leave_room() {
    let mut fixture = shops();
    let mut create_all = |worker| {
        let is_created =
            |number: &usize| write(&mut fixture, ("app", worker), join(&format!("{worker}.{number}"))).is_ok();
        (0..1024).take_while(is_created).count()
    };
    let counts = Vec::from_iter((0..200).map(&mut create_all));
    assert_eq!((counts[0], counts[13], counts[14], counts.iter().sum::<usize>()), (64, 64, 1, 1008));
    fixture.run(join("billing"));
    assert!(write(&mut fixture, ("app", 0), join("0.0")).is_ok(), "a group that exists needs no room");
}

#[test]
fn worker_gets_a_share_of_the_leases() {
    let mut fixture = shops();
    let grant = |fixture: &mut Fixture, worker| write(fixture, ("app", worker), Command::GrantLease { ttl_ms: 1000 });
    let Ok(Reply::Lease { lease, .. }) = grant(&mut fixture, 0) else { panic!("expected a lease") };
    fixture.reload();
    assert_eq!((0..10_000).take_while(|_| grant(&mut fixture, 0).is_ok()).count(), 8191);
    assert!(grant(&mut fixture, 1).is_ok());
    fixture.run(Command::RevokeLease { lease, renewals: None });
    assert!(grant(&mut fixture, 0).is_ok());
}
