//! Runs the monitor on made-up findings, with a scan every second.

use super::*;
use crate::finding::Scope;
use crate::scan::Inputs;
use longshore_api::status::{ProblemSubject as Subject, Severity};
use longshore_state::{ControlNode, Event, IncidentKey, IncidentKind, Proposal, Selector, State, WorkerNode};
use longshore_wire::diagnostics::Diagnostics;
use longshore_wire::level::CURRENT;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, NodeId, RequestId};

struct Leader {
    state: State,
    monitor: Monitor,
    now_s: u64,
    /// Whether the workers are connected. At first, only worker 1 is registered.
    is_connected: bool,
    quorum_gap_ms: Option<u64>,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self {
            state: State::default(),
            monitor: Monitor::default(),
            now_s: 0,
            is_connected: true,
            quorum_gap_ms: None,
        };
        let (node, boot) = (NodeId::from_u128(u128::MAX), RequestId::default());
        let control =
            ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "1".into(), level: CURRENT };
        leader.commit(Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers: vec![] });
        leader.commit(Command::RegisterControl(control));
        leader.commit(Command::SetRing { owners: vec![node] });
        leader.commit(Command::SetLevel { level: CURRENT });
        leader.commit(Command::RegisterWorker(WorkerNode { node: id(1), name: "w1".into(), ..WorkerNode::default() }));
        leader
    }

    fn commit(&mut self, command: Command) {
        let since = self.state.applied();
        let proposal = Proposal { request_id: RequestId::from_u128(since.into()), since, now_ms: 0, command };
        self.state.apply(since + 1, &[proposal]).remove(0).unwrap();
    }

    /// Returns the second and the kind of each new event.
    fn run(&mut self, seconds: u64, findings: impl Fn(u64) -> Vec<Finding>) -> Vec<(u64, String)> {
        let mut events = Vec::new();
        for second in 0..seconds {
            let state = if self.is_connected { NodeState::Ready } else { NodeState::NotConnected };
            let inputs = Inputs {
                quorum: true,
                state: Arc::new(self.state.clone()),
                worker_states: self.state.nodes().workers().map(|node| (node.id, state)).collect(),
                diagnostics: [(
                    NodeId::from_u128(u128::MAX),
                    Ok(Diagnostics { quorum_gap_ms: self.quorum_gap_ms, ..Diagnostics::default() }),
                )]
                .into(),
                ..Inputs::default()
            };
            let (scan, last) = (Scan::from_findings(inputs, findings(second), Vec::new()), self.state.last_event_id());
            for command in self.monitor.due_commands(&scan, self.now_s * 1000) {
                // As after a commit whose outcome the leader has not learned.
                self.commit(command.clone());
                self.commit(command);
            }
            events.extend(self.state.events_after(last).map(|event| (second, event.kind)));
            self.now_s += 1;
        }
        events
    }

    fn last_event(&self) -> Event {
        self.state.events_after(0).last().unwrap()
    }
}

fn id(number: u64) -> NodeId {
    NodeId::from_u128(number.into())
}

fn full_disk(worker: u64) -> Finding {
    let finding = Finding::new(Kind::DiskFull, Headline::workers(["is full", "are full"]), "Free some space");
    Finding { subject: Subject::Worker, ..finding.scope(Scope::Worker(id(worker))).critical() }
}

fn when(condition: impl Fn(u64) -> bool) -> impl Fn(u64) -> Vec<Finding> {
    move |second| Vec::from_iter(condition(second).then(|| full_disk(1)))
}

fn at(second: u64, kind: &str) -> (u64, String) {
    (second, format!("problem.{kind}"))
}

#[test]
fn critical_problem_opens_after_30_seconds_and_resolves_after_60() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(100, when(|second| second < 30)), []);
    assert_eq!(leader.run(200, when(|second| second < 50)), [at(30, "opened"), at(110, "resolved")]);
    let event = leader.last_event();
    assert_eq!((event.text.as_str(), event.detail("problem")), ("resolved: w1 is full", Some("disk_full")));
}

#[test]
fn warning_is_announced_once_after_ten_minutes() {
    let warning = || Finding { severity: longshore_api::status::Severity::Warning, ..full_disk(1) };
    let mut leader = Leader::new();
    assert_eq!(leader.run(1400, |second| Vec::from_iter((second < 1300).then(warning))), [at(600, "warned")]);
    assert_eq!(leader.state.open_problems().iter().count(), 0);
}

#[test]
fn problem_that_comes_and_goes_is_announced_once_but_rare_blips_are_not() {
    assert_eq!(Leader::new().run(900, when(|second| second % 40 < 11)), [at(90, "opened")]);
    assert_eq!(Leader::new().run(900, when(|second| second % 90 < 11)), []);
}

#[test]
fn outage_is_announced_on_time_although_its_cause_changes() {
    let kind = |second| if second < 20 { Kind::TaskCrashing } else { Kind::TaskUnhealthy };
    assert_eq!(
        Leader::new().run(60, |second| vec![Finding { kind: kind(second), ..full_disk(1) }]),
        [at(30, "opened")]
    );
}

#[test]
fn new_leader_repeats_nothing_and_announces_the_end() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(40, when(|_| true)).len(), 1);
    leader.monitor = Monitor::default();
    assert_eq!(leader.run(100, when(|_| true)), []);
    leader.monitor = Monitor::default();
    assert_eq!(leader.run(100, when(|_| false)), [at(60, "resolved")]);
}

#[test]
fn problem_does_not_resolve_while_its_worker_cannot_report_it() {
    let mut leader = Leader::new();
    leader.run(40, when(|_| true));
    leader.is_connected = false;
    assert_eq!(leader.run(300, when(|_| false)), []);
    leader.is_connected = true;
    assert_eq!(leader.run(100, when(|_| false)), [at(59, "resolved")]);
}

#[test]
fn thousand_sites_that_fail_within_a_minute_make_a_handful_of_events() {
    let mut leader = Leader::new();
    for worker in 2..=1000 {
        let worker = WorkerNode { node: id(worker), name: format!("w{worker}"), ..WorkerNode::default() };
        leader.commit(Command::RegisterWorker(worker));
    }
    let events =
        leader.run(120, |second| (0..1000.min(10 + second * 17)).map(|worker| full_disk(worker + 1)).collect());
    assert_eq!(events, [30, 50, 70, 90].map(|second| at(second, "opened")));
    assert_eq!(leader.state.open_problems().iter().count(), 1000);
    assert_eq!(leader.run(70, when(|_| false)), [at(60, "resolved")]);
    assert_eq!(leader.last_event().details["count"], 1000);
}

#[test]
fn site_sees_nothing_of_the_others_in_a_shared_event() {
    let mut leader = Leader::new();
    let set = "site=ulm".parse().unwrap();
    leader.commit(Command::SetLabels { nodes: vec![id(1)], set, removed: Vec::new() });
    leader.run(40, |_| (1..=20).rev().map(full_disk).collect());
    let view = |selector| {
        leader.last_event().filter_for_site(&Selector::parse_trusted(selector).unwrap(), leader.state.nodes())
    };
    assert!(view("site=bonn").is_none());
    let event = view("site=ulm").unwrap();
    assert_eq!(event.text, "disk full on w1");
    assert_eq!(Vec::from_iter(event.details.keys()), ["problem", "severity", "subject", "nodes", "node_ids"]);
}

#[test]
fn problem_that_becomes_a_warning_is_not_called_resolved() {
    let mut leader = Leader::new();
    leader.run(40, when(|_| true));
    leader.run(70, |_| vec![Finding { severity: Severity::Warning, ..full_disk(1) }]);
    let event = leader.last_event();
    assert_eq!(event.text, "closed, and now only a warning: w1 is full");
    assert_eq!(event.details["ending"], "downgraded");
}

#[test]
fn problem_of_a_removed_worker_is_closed_under_its_name() {
    let mut leader = Leader::new();
    leader.run(40, when(|_| true));
    leader.commit(Command::RemoveNode { node: id(1) });
    leader.run(70, when(|_| false));
    let event = leader.last_event();
    assert_eq!(event.text, "closed, because the worker was removed: w1 is full");
    assert_eq!(event.details["name"], "w1");
}

#[test]
fn past_incident_is_announced_again_if_it_recurs_and_is_never_called_resolved() {
    let mut leader = Leader::new();
    let loss =
        |time_ms| move |_| vec![full_disk(1).past(IncidentKey::new(IncidentKind::DataLost, "till", None), time_ms)];
    assert_eq!(leader.run(60, loss(0)), [at(30, "opened")]);
    assert_eq!(leader.run(60, loss(REPEAT_INTERVAL_MS - 1)), []);
    assert_eq!(leader.run(60, loss(REPEAT_INTERVAL_MS)), [at(0, "opened")]);
    leader.run(70, when(|_| false));
    assert_eq!(leader.last_event().details["ending"], "dismissed");
}

#[test]
fn planned_gap_is_not_announced_however_long_it_may_take() {
    let planned = |_| vec![Finding { severity: Severity::Warning, is_planned: true, ..full_disk(1) }];
    assert_eq!(Leader::new().run(700, planned), []);
}

#[test]
fn each_further_service_is_announced_also_when_it_fails_again() {
    let down = |second| {
        let is_till_down = (100..200).contains(&second) || second >= 400;
        let services = ["printer"].into_iter().chain(is_till_down.then_some("till")).map(str::to_owned).collect();
        vec![Finding { services, ..full_disk(1) }]
    };
    assert_eq!(Leader::new().run(600, down), [at(30, "opened"), at(130, "opened"), at(430, "opened")]);
}

#[test]
fn lost_quorum_is_announced_once_with_its_length() {
    let mut leader = Leader::new();
    leader.quorum_gap_ms = Some(29_000);
    assert_eq!(leader.run(40, when(|_| false)), []);
    leader.quorum_gap_ms = Some(135_000);
    assert_eq!(leader.run(40, when(|_| false)), [at(0, "opened")]);
    assert!(leader.last_event().text.contains("no quorum for about 2m 15s"));
    leader.quorum_gap_ms = None;
    assert_eq!(leader.run(40, when(|_| false)), [at(21, "resolved")]);
}
