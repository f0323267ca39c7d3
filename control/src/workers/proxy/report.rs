//! Decides what a proxy reports to the cluster about its worker, by pure comparisons of its connection with the state.

use super::connection::View;
use longshore_state::{CloneAlarm, Node, Via};
use longshore_wire::Epoch;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{NodeState, WantedState};
use longshore_wire::worker::Report;
use std::time::Duration;
use tokio::time::Instant;

/// A worker whose session has just closed usually reconnects immediately, so nothing is reported within this time.
const RETURN_GRACE: Duration = Duration::from_secs(1);

/// The status of a worker's connection, as it is reported to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) state: NodeState,
    pub(crate) via: Option<Via>,
    pub(crate) clone: Option<CloneAlarm>,
}

/// Returns when a missing session must be reported. The grace period scales with the worker's shortest `lease`, because
/// that task cannot move before the report.
pub(crate) fn grace_ends(view: &View, attach_grace: Duration, lease: LeaseLength) -> Instant {
    view.without_since + lease.scale(if view.was_attached { RETURN_GRACE } else { attach_grace })
}

/// Returns the status to report, if it differs from the record. While `in_grace`, a missing session is not reported.
pub(crate) fn status(record: &Node, epoch: Epoch, view: &View, in_grace: bool) -> Option<Status> {
    let status = match (&view.attached, &view.report) {
        (Some(attached), report) => {
            let peer = attached.session.peer();
            let via =
                Via { transport: peer.carrier.name().to_owned(), remote: peer.remote.map(|remote| remote.to_string()) };
            Status { state: connected_state(report.as_ref(), record.wanted), via: Some(via), clone: view.clone.clone() }
        }
        (None, _) if in_grace => return None,
        (None, _) => Status { state: NodeState::NotConnected, via: None, clone: None },
    };
    let same = status.state == record.state && status.via == record.via && status.clone == record.clone;
    // A new owner reports even an unchanged status again, with its own epoch.
    let known = same && record.reported_epoch == epoch;
    (!known).then_some(status)
}

/// The state of a worker that has a session. A state that it reported before it was accepted is outdated. A worker that
/// should take no new tasks counts as standby even before it has received that command.
fn connected_state(report: Option<&Report>, wanted: WantedState) -> NodeState {
    match report.map(|report| report.state) {
        Some(state @ (NodeState::Standby | NodeState::Stopping | NodeState::Stopped)) => state,
        _ if wanted == WantedState::Ready => NodeState::Ready,
        _ => NodeState::Standby,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::{Generation, NodeId, ShortId};

    fn record(state: NodeState) -> Node {
        Node {
            id: NodeId::default(),
            name: "w".to_owned(),
            short_id: ShortId(1),
            generation: Generation(1),
            boots: Default::default(),
            roles: Default::default(),
            wanted: WantedState::Ready,
            grace_ms: None,
            state,
            reported_epoch: Epoch(1),
            labels: Default::default(),
            set_labels: Default::default(),
            platform: Default::default(),
            release: String::new(),
            level: 0,
            credential: Default::default(),
            secret: 0,
            own_secrets: Default::default(),
            ephemeral: false,
            runtimes: Default::default(),
            addresses: Default::default(),
            via: None,
            clone: None,
            closing: None,
            alive: false,
            since_ms: 0,
        }
    }

    fn disconnected(report: Option<NodeState>) -> View {
        let report = report.map(|state| Report { state, tasks: vec![], archives: vec![] });
        let was_attached = report.is_some();
        let now = Instant::now();
        View {
            attached: None,
            was_attached,
            report,
            has_reported: false,
            without_since: now,
            last_heard: now,
            clone: None,
        }
    }

    #[test]
    fn missing_session_is_reported_after_the_grace_period() {
        let ready = record(NodeState::Ready);
        let not_connected = record(NodeState::NotConnected);
        let view = disconnected(Some(NodeState::Ready));
        assert_eq!(status(&ready, Epoch(1), &view, true), None);
        let reported = status(&ready, Epoch(1), &view, false).unwrap();
        assert_eq!((reported.state, &reported.via), (NodeState::NotConnected, &None));
        assert_eq!(status(&not_connected, Epoch(1), &view, false), None);
        assert_eq!(status(&not_connected, Epoch(2), &view, false), Some(reported), "a new owner reports it again");
    }

    #[test]
    fn worker_that_should_take_no_tasks_is_not_reported_as_ready() {
        let report = |state| Report { state, tasks: vec![], archives: vec![] };
        let shown = |state, wanted| connected_state(Some(&report(state)), wanted);
        assert_eq!(shown(NodeState::Ready, WantedState::Drained), NodeState::Standby);
        assert_eq!(shown(NodeState::Stopped, WantedState::Drained), NodeState::Stopped);
        assert_eq!(shown(NodeState::Launching, WantedState::Ready), NodeState::Ready);
    }
}
