//! Tests of `--per`: counts and pins belong to a label's value.

use super::fixture::Fixture;
use super::{EPOCH, capacity, commit, connected, id, register, start, start_per_site};
use longshore_state::placement::DataFate::{self, Keep, Release};
use longshore_state::placement::UnplacedCause::{
    self, MissingLabel, NoWorker, NotConnected, PinnedData, PreviousTask, Restored,
};
use longshore_state::placement::{Placer, Relabelling};
use longshore_state::reconcile::{Reconciliation, Step};
use longshore_state::{
    Assignment, Command, DesiredInstanceState, InstanceSpec, LEVEL, Move, Update, UpgradeOptions, UpgradeTarget,
    WhenLost,
};
use longshore_wire::deployment::DeploymentStatus;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::schedule::TickClaim;
use longshore_wire::task::{DesiredNodeState, NodeState, TaskState, TaskStatus};
use longshore_wire::worker::Report;
use longshore_wire::{Code, Digest, RequestId};
use proptest::prelude::*;
use serde_json::json;
use std::collections::BTreeSet;

/// Workers 0 and 1 are at site `a`, and worker 2 is at site `b`.
fn sites(policy: &str) -> Fixture {
    let mut fixture = Fixture::new(policy);
    for (worker, label) in ["site=a", "site=a", "site=b"].into_iter().enumerate() {
        fixture.label(worker, label);
    }
    fixture
}

fn one_per_site(policy: &str) -> Fixture {
    let mut fixture = sites(policy);
    fixture.run(start_per_site("db", "1", ""));
    assert_eq!(fixture.tasks(), ["db@w0", "db@w2"]);
    fixture
}

#[track_caller]
fn assert_pending(fixture: &Fixture, expected: &[(&str, UnplacedCause)]) {
    let groups = fixture.unplaced("db").map(|unplaced| unplaced.groups).unwrap_or_default();
    assert_eq!(Vec::from_iter(groups.iter().map(|group| (group.value.as_str(), group.cause))), expected, "{groups:?}");
}

fn update(on: &str, per: &str, selector: &str) -> Command {
    let [on, per, selector] = [on, per, selector].map(|text| Some(text.to_owned()));
    Command::Update(Box::new(Update { instance: "db".into(), on, per, selector, ..Update::default() }))
}

#[test]
fn sites_get_a_task_when_they_appear_and_lose_it_when_they_vanish() {
    let mut fixture = one_per_site("scratch");
    assert_eq!(fixture.state.flows().instances().get("db").unwrap().when_lost, WhenLost::Wait);
    fixture.run(connected(1, NodeState::NotConnected));
    fixture.label(1, "site=c");
    assert_pending(&fixture, &[("c", NotConnected)]);
    fixture.run(connected(1, NodeState::Ready));
    fixture.label(2, "site=a");
    assert_eq!(fixture.tasks(), ["db@w0", "db@w1"]);
    assert_pending(&fixture, &[]);

    fixture.drain(0);
    fixture.drain(1);
    assert_eq!(fixture.tasks(), ["db@w2"]);
    let stranded =
        |worker| fixture.state.shortages(0).for_worker(fixture.state.nodes().node(id(worker)).unwrap()).len();
    assert_eq!([stranded(0), stranded(1)], [0, 1]);
}

#[test]
fn only_valid_labels_that_the_cluster_has_set_count() {
    let mut fixture = Fixture::new("keep");
    let start_per = |on: &str, label: &str| {
        let Command::StartInstance(spec) = start("db", on, "") else { unreachable!() };
        Command::StartInstance(InstanceSpec { per: Some(label.into()), ..spec })
    };
    for (on, label) in [("all", "a"), ("partitions:2", "a"), ("1", ""), ("1", "a=b"), ("1", "a,b"), ("1", "a;b")] {
        assert_eq!(commit(&mut fixture.state, start_per(on, label)).unwrap_err().code, Code::Invalid, "{on} {label}");
    }
    fixture.run(start_per("1", "rack"));
    let unplaced = fixture.unplaced("db").unwrap();
    assert_eq!(unplaced.cause, MissingLabel);
    assert!(unplaced.reason.contains("'w0' reports rack=0 itself"), "{unplaced:?}");
    fixture.label(1, "rack=1");
    assert_eq!(fixture.tasks(), ["db@w1"]);
}

#[test]
fn relabelled_pinned_worker_leaves_its_site_pending_and_serves_no_other() {
    let mut fixture = one_per_site("pinned");
    let relabel = Command::SetLabels { nodes: vec![id(0)], set: "site=c".parse().unwrap(), removed: vec![] };
    let (after, plans) = fixture.state.plan_change(&relabel, 0).unwrap();
    assert_eq!((after.flows().tasks().desired_on(id(0)).count(), &plans[0].end), (0, &vec![id(0)]));
    fixture.run(relabel);
    fixture.stop("db");
    fixture.reload();
    fixture.run(start_per_site("db", "1", ""));
    assert_eq!(fixture.tasks(), ["db@w2"]);
    assert_pending(&fixture, &[("a", PinnedData), ("c", NoWorker)]);
    for worker in [0, 1] {
        let revision = fixture.state.flows().instances().get("db").unwrap().revision;
        let stale = Assignment { instance: "db".into(), revision, moves: vec![(id(worker), Move::Add)] };
        assert_eq!(commit(&mut fixture.state, Command::Assign(stale)).unwrap_err().code, Code::Conflict);
    }

    fixture.label(0, "site=a");
    fixture.label(2, "site=d");
    assert_eq!(fixture.tasks(), ["db@w0"]);
    assert_pending(&fixture, &[("b", PinnedData), ("d", NoWorker)]);
    fixture.run(Command::SetDataLocation { instance: "db".into(), app: "app".into(), node: id(2), present: false });
    assert_eq!(fixture.tasks(), ["db@w0", "db@w2"]);
    assert_pending(&fixture, &[]);
}

#[test]
fn task_of_a_relabelled_offline_worker_counts_until_it_has_exited() {
    let mut fixture = one_per_site("keep");
    fixture.run(connected(0, NodeState::NotConnected));
    fixture.label(0, "site=c");
    assert_pending(&fixture, &[("a", PreviousTask), ("c", NotConnected)]);
    fixture.run(connected(0, NodeState::Ready));
    let tasks = fixture.tasks();
    assert_eq!(tasks[0], "db@w0 this worker also has data of site=a; see `longshore data list`");
    assert_eq!(tasks[1], "db@w1 started empty; earlier data is on 'w0'");
    fixture.reload();
    let specs =
        fixture.state.flows().tasks().iter().map(|task| fixture.state.flows().deployments().spec(task).unwrap());
    assert_eq!(Vec::from_iter(specs.map(|spec| spec.data.previous_group.to_string())), ["site=a", "", ""]);
}

#[test]
fn new_labels_and_new_tasks_wait_until_the_task_of_the_old_site_is_stopping() {
    let mut fixture = one_per_site("keep");
    fixture.run(start("web", "all", "site=c"));
    let Fixture { state, placer, .. } = &mut fixture;
    let status = state.flows().tasks().on(id(0)).next().unwrap().current_status().unwrap().clone();
    let mut report = Report { state: NodeState::Ready, tasks: vec![status], archives: vec![] };
    assert!(!state.flows().grouping().must_withhold_labels(id(0), &report.tasks));
    commit(state, Command::SetLabels { nodes: vec![id(0)], set: "site=c".parse().unwrap(), removed: vec![] }).unwrap();
    for command in placer.plan(state) {
        commit(state, command).unwrap();
    }
    for (reported, is_withheld) in [(TaskState::Running, true), (TaskState::Stopping, false)] {
        report.tasks[0].state = reported;
        assert_eq!(state.flows().grouping().must_withhold_labels(id(0), &report.tasks), is_withheld);
        let steps = Reconciliation::new(state, id(0), LEVEL, &report).unwrap().steps(|_| false);
        assert!(steps.iter().any(|step| matches!(step, Step::Stop(..))));
        assert_eq!(steps.iter().any(|step| matches!(step, Step::Deploy(_))), !is_withheld);
    }
}

#[test]
fn updates_and_rollbacks_regroup_without_restarting_the_tasks_that_stay() {
    let mut fixture = sites("pinned");
    fixture.run(start("db", "one", ""));
    let revision = |fixture: &Fixture| fixture.state.flows().tasks().iter().next().unwrap().revision;
    let first = revision(&fixture);
    assert_eq!(fixture.state.plan_change(&update("1", "site", ""), 0).unwrap().1[0].start, [id(2)]);
    let rollback = Command::Upgrade {
        instance: "db".into(),
        to: UpgradeTarget::Previous,
        options: UpgradeOptions::default(),
        overrides: Default::default(),
    };
    for (change, expected) in [
        (update("1", "site", ""), "db@w0 db@w2"),
        (rollback, "db@w0"),
        (update("2", "site", ""), "db@w0 db@w1 db@w2"),
        (update("1", "site", "site=a"), "db@w0"),
    ] {
        fixture.run(change);
        fixture.finish_rollout("db");
        assert_eq!((fixture.tasks().join(" ").as_str(), revision(&fixture)), (expected, first));
    }
    assert_pending(&fixture, &[]);
    for change in [update("1", "site", "name=w1"), update("1", "floor", "")] {
        assert!(commit(&mut fixture.state, change).unwrap_err().message.contains("pinned to 'w0'"));
    }
    fixture.label(0, "site=c");
    assert_pending(&fixture, &[("a", PinnedData)]);
}

#[test]
fn changing_between_all_and_per_site_stops_one_site_at_a_time() {
    let mut fixture = one_per_site("scratch");
    fixture.run(update("all", "", ""));
    assert_eq!(fixture.tasks(), ["db@w0"]);
    fixture.finish_rollout("db");
    assert_eq!(fixture.tasks().len(), 3);
    fixture.run(update("1", "site", ""));
    fixture.finish_rollout("db");
    assert_eq!(fixture.tasks(), ["db@w0", "db@w2"]);
}

#[test]
fn completed_job_counts_only_for_its_site_after_its_worker_is_removed() {
    let mut fixture = one_per_site("scratch");
    fixture.reported_state = TaskState::Complete;
    fixture.settle();
    fixture.run(Command::RemoveNode { node: id(0) });
    assert_eq!(fixture.tasks(), ["db@w2"]);
    fixture.label(1, "site=c");
    assert_eq!(fixture.tasks(), ["db@w1", "db@w2"]);
}

#[test]
fn scheduled_run_is_granted_once_for_each_site() {
    let mut fixture = one_per_site("scratch");
    let claim = |fixture: &mut Fixture, worker| {
        let task = fixture.state.flows().tasks().on(id(worker)).next().unwrap();
        let claim = TickClaim { task: task.id.clone(), revision: task.revision, tick_ms: 1000, token: 1 };
        commit(&mut fixture.state, Command::ClaimTick { node: id(worker), claim }).is_ok()
    };
    assert!(claim(&mut fixture, 0) && claim(&mut fixture, 2));
    fixture.drain(0);
    assert!(!claim(&mut fixture, 1));
}

#[test]
fn later_tick_of_one_site_does_not_outdate_that_of_another() {
    let mut fixture = one_per_site("scratch");
    let mut claim = |worker, tick_ms, token| {
        let task = fixture.state.flows().tasks().on(id(worker)).next().unwrap();
        let claim = TickClaim { task: task.id.clone(), revision: task.revision, tick_ms, token };
        commit(&mut fixture.state, Command::ClaimTick { node: id(worker), claim }).is_ok()
    };
    assert!(claim(0, 2000, 1) && claim(2, 1000, 1) && claim(0, 3000, 2));
    assert!(!claim(2, 1000, 2) && !claim(0, 2000, 3) && claim(2, 2000, 3));
}

#[test]
fn after_a_restore_only_unreported_sites_wait() {
    let mut fixture = one_per_site("scratch");
    fixture.run(connected(2, NodeState::NotConnected));
    super::data::restore(&mut fixture.state);
    let epoch = fixture.state.nodes().owner_of(id(0)).unwrap().1;
    let tasks = fixture.state.flows().tasks().on(id(0)).map(|task| task.current_status().unwrap().clone()).collect();
    commit(&mut fixture.state, Command::ReportTasks { node: id(0), epoch, tasks, ended: vec![] }).unwrap();
    let relabel = Command::SetLabels { nodes: vec![id(1)], set: "site=c".parse().unwrap(), removed: vec![] };
    commit(&mut fixture.state, relabel).unwrap();
    assert_pending(&fixture, &[("b", Restored), ("c", Restored)]);
    assert_eq!(fixture.placer.plan(&fixture.state), []);
    commit(&mut fixture.state, Command::ReleaseInstance("db".into())).unwrap();
    assert_eq!(fixture.placer.plan(&fixture.state).len(), 1);
}

/// The commands of one random step of an operator or a worker.
fn random_step(action: u8, worker: usize, random: usize) -> Vec<Command> {
    let node = id(worker);
    let instance = ["a", "b", "c"][random % 3].to_owned();
    match action {
        0 | 1 => vec![Command::SetLabels {
            nodes: vec![node],
            set: format!("site={}", random % 3).parse().unwrap(),
            removed: vec![],
        }],
        2 => vec![connected(worker, NodeState::NotConnected)],
        3 => vec![Command::RemoveNode { node }],
        4 => vec![Command::SetInstance { instance, desired: DesiredInstanceState::Stopped }],
        5 => vec![Command::SetDataLocation { instance, app: "app".into(), node, present: false }],
        6 | 7 => vec![start_per_site(&instance, "1", "")],
        _ => vec![
            register(worker),
            Command::SetWorkerLevel { node, boot: RequestId::default(), level: LEVEL },
            capacity(worker, 2),
            connected(worker, NodeState::Ready),
        ],
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 8,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_changes_exceed_no_count_or_total_and_leave_nothing_placeable(
        steps in prop::collection::vec((0..11_u8, 0..5_usize, 0..6_usize), 80),
    ) {
        let mut fixture = sites("keep");
        let data = ["keep", "pinned"][steps[0].2 % 2];
        fixture.install(Digest([9; 32]), &json!({"args": {}, "data": data, "reserve": {"memory": 1 << 20}}));
        for (action, worker, random) in steps {
            for command in random_step(action, worker, random) {
                let _ = commit(&mut fixture.state, command);
            }
            if random < 3 {
                continue;
            }
            fixture.settle();
            let state = &fixture.state;
            prop_assert_eq!(Placer::default().plan(state), []);
            prop_assert!(state.nodes().workers().all(|node| state.flows().tasks().on(node.id).count() <= 2));
            let mut served = BTreeSet::new();
            for task in state.flows().tasks().iter().filter(|task| task.assigned) {
                prop_assert!(served.insert((&task.instance, state.nodes().node(task.node).unwrap().group("site").unwrap())));
            }
            for group in state.flows().instances().iter().filter_map(|it| state.unplaced(it, 0)).flat_map(|it| it.groups) {
                prop_assert_ne!(group.cause, UnplacedCause::Placing);
            }
        }
    }
}

/// Lets the task on a worker report files.
fn write_files(fixture: &mut Fixture, worker: usize) {
    let task = fixture.state.flows().tasks().at("db", id(worker)).unwrap();
    let data = serde_json::from_value(json!({"has_files": true})).unwrap();
    let deployment = Some(Box::new(DeploymentStatus { version: task.version, data, ..Default::default() }));
    let status = TaskStatus { deployment, ..task.current_status().unwrap().clone() };
    let report = fixture.state.report_command(id(worker), EPOCH, &[status], vec![]).unwrap();
    commit(&mut fixture.state, report).unwrap();
}

fn plan_labels(fixture: &Fixture, workers: &[usize], labels: &str, fate: DataFate) -> (Relabelling, String) {
    let nodes = Vec::from_iter(workers.iter().copied().map(id));
    let plan = fixture.state.flows().plan_relabelling(&nodes, (&labels.parse().unwrap(), &[]), fate).unwrap();
    let dangers = Vec::from_iter(plan.empty_starts.values().flatten().cloned()).join("; ");
    (plan, dangers)
}

/// Commits a change of labels as the API does, and returns the group that each task's worker is told.
fn relabel(fixture: &mut Fixture, workers: &[usize], labels: &str, fate: DataFate) -> Vec<String> {
    let data = plan_labels(fixture, workers, labels, fate).0.left_data;
    let nodes = workers.iter().copied().map(id).collect();
    commit(&mut fixture.state, Command::SetLabels { nodes, set: labels.parse().unwrap(), removed: vec![] }).unwrap();
    for (node, instance) in data {
        let command = match fate {
            Keep => Command::SetDataLocation { instance, app: "app".into(), node, present: true },
            Release => Command::AcceptEmptyData(vec![node]),
        };
        commit(&mut fixture.state, command).unwrap();
    }
    fixture.settle();
    told_groups(fixture)
}

fn told_groups(fixture: &Fixture) -> Vec<String> {
    let flows = fixture.state.flows();
    flows.tasks().iter().map(|task| flows.deployments().spec(task).unwrap().data.group.to_string()).collect()
}

#[test]
fn labels_that_would_start_a_task_without_its_data_are_dangers() {
    let mut fixture = one_per_site("keep");
    assert_eq!(plan_labels(&fixture, &[0], "site=c", Release).1, "", "no task has files");
    write_files(&mut fixture, 0);
    write_files(&mut fixture, 2);
    for (workers, labels, fate, expected) in [
        (&[0, 1][..], "site=c", Release, "db would start without its data on w0, which belongs to site=a"),
        (&[0], "site=c", Keep, "db would start without its data on another worker of site=a"),
        (&[1], "site=c", Keep, "db would start without data for site=c"),
        (&[2], "site=a", Keep, "site=a has its own db, which would not use the data on w2"),
        (&[0, 1], "site=c", Keep, ""),
        (&[1], "site=b", Release, ""),
        (&[0, 1], "site=a, rack=7", Release, ""),
    ] {
        let dangers = plan_labels(&fixture, workers, labels, fate).1;
        assert_eq!(dangers.split(" (").next(), Some(expected), "{workers:?} {labels} {fate:?}");
    }
    fixture.stop("db");
    assert!(plan_labels(&fixture, &[2], "site=c", Release).1.contains("belongs to site=b"));
}

#[test]
fn renamed_site_keeps_its_data_and_a_moved_worker_starts_empty() {
    for policy in ["keep", "pinned"] {
        let mut fixture = sites(policy);
        fixture.drain(0);
        fixture.run(start_per_site("db", "1", ""));
        write_files(&mut fixture, 1);
        write_files(&mut fixture, 2);
        fixture.run(Command::SetDesiredState { nodes: vec![id(0)], desired: DesiredNodeState::Ready, grace_ms: None });
        fixture.run(connected(0, NodeState::Ready));
        assert_eq!(relabel(&mut fixture, &[0, 1], "site=c", Keep), ["", "site=b"]);
        assert_eq!(fixture.tasks(), ["db@w1", "db@w2"]);
        assert_eq!(fixture.state.flows().former_workers("db").count(), 0, "site a is not missed");

        // The worker may not have started the task yet, and so may still know the data as that of site a.
        fixture.stop("db");
        fixture.reload();
        fixture.run(start_per_site("db", "1", ""));
        assert_eq!(told_groups(&fixture), ["", "site=b"]);
        assert_eq!(relabel(&mut fixture, &[2], "site=d", Release), ["", "site=d"]);
        assert_eq!(relabel(&mut fixture, &[0, 1], "site=e", Release), ["site=e", "site=d"]);
    }
}

#[test]
fn label_that_moves_an_unpinned_task_from_its_data_is_a_danger() {
    let mut fixture = Fixture::at_level("keep", SAFE_DEFAULTS - 1);
    fixture.label(0, "kind=db");
    fixture.run(start("db", "1", "kind=db"));
    write_files(&mut fixture, 0);
    assert_eq!(plan_labels(&fixture, &[0], "kind=web", Release).1, "", "no other worker could run it");
    assert_eq!(plan_labels(&fixture, &[1], "kind=db", Release).1, "");
    fixture.label(1, "kind=db");
    let expected = "db would start on another worker, without its data on w0";
    assert_eq!(plan_labels(&fixture, &[0], "kind=web", Release).1, expected);
}
