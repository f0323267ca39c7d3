//! What a proxy reports to the cluster about its worker: pure comparisons of what this node knows with what the state says.

use super::connection::View;
use longshore_state::{CloneAlarm, Node, Via};
use longshore_wire::Epoch;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{NodeState, WantedState};
use longshore_wire::worker::Report;
use std::time::Duration;
use tokio::time::Instant;

/// A worker whose session has just ended usually comes back at once; nothing is reported within this time.
const RETURN_GRACE: Duration = Duration::from_secs(1);

/// Reports the connection of a worker to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) state: NodeState,
    pub(crate) via: Option<Via>,
    pub(crate) clone: Option<CloneAlarm>,
}

/// Until when a missing session is not reported. `lease` is the worker's shortest: its task cannot move before the report.
pub(crate) fn grace_ends(view: &View, attach_grace: Duration, lease: LeaseLength) -> Instant {
    view.without_since + lease.scale(if view.was_attached { RETURN_GRACE } else { attach_grace })
}

/// What must be reported of the worker's connection, if anything. `in_grace` = a missing session is not reported yet.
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
    // A new owner reports it again, under its own epoch.
    let known = same && record.reported_epoch == epoch;
    (!known).then_some(status)
}

/// The state of a worker that has a session. What it reported before it was accepted is out of date since. One that has not
/// heard yet that it shall take no new tasks gets none all the same.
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
    fn a_missing_session_is_reported_after_the_grace() {
        let (ready, gone) = (record(NodeState::Ready), record(NodeState::NotConnected));
        let view = disconnected(Some(NodeState::Ready));
        assert_eq!(status(&ready, Epoch(1), &view, true), None);
        let reported = status(&ready, Epoch(1), &view, false).unwrap();
        assert_eq!((reported.state, &reported.via), (NodeState::NotConnected, &None));
        assert_eq!(status(&gone, Epoch(1), &view, false), None);
        assert_eq!(status(&gone, Epoch(2), &view, false), Some(reported), "a new owner reports it again");
    }

    #[test]
    fn a_worker_that_shall_take_no_tasks_is_not_shown_as_ready() {
        let report = |state| Report { state, tasks: vec![], archives: vec![] };
        let shown = |state, wanted| connected_state(Some(&report(state)), wanted);
        assert_eq!(shown(NodeState::Ready, WantedState::Drained), NodeState::Standby);
        assert_eq!(shown(NodeState::Stopped, WantedState::Drained), NodeState::Stopped);
        assert_eq!(shown(NodeState::Launching, WantedState::Ready), NodeState::Ready);
    }
}
