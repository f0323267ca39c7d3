//! The queue's rules, applied through the whole state machine.

mod overlays;
mod waves;

use super::TargetState::{Done, Failed, NotDone, Started, Unknown, Waiting};
use super::*;
use crate::snapshot::{self, tests::populated_state};
use crate::{Command, LEVEL, Outcome, Proposal, Scope, State, Token};

const OWNER: NodeId = NodeId::from_u128(1);
const A: NodeId = NodeId::from_u128(2);
const B: NodeId = NodeId::from_u128(3);
const TTL_MS: u64 = 1000;
const SITE: &str = "site=koeln";

struct Cluster {
    state: State,
    now_ms: u64,
}

impl Cluster {
    /// Two workers of one site, and a token for that site.
    fn new() -> Self {
        let mut state = populated_state();
        Arc::make_mut(state.nodes_mut().cluster.as_mut().unwrap()).level = LEVEL;
        let mut cluster = Self { state, now_ms: 1_800_000_000_000 };
        cluster.label(vec![A, B], SITE);
        let Request { who: name, token, site: selector, .. } = site_request(0);
        let digest = token.unwrap();
        let token = Token {
            name,
            scope: Scope::Admin,
            digest,
            created_ms: 0,
            expires_ms: None,
            join: None,
            selector,
            maker: None,
            login: None,
        };
        cluster.apply(Command::CreateToken(token)).unwrap();
        cluster
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let since = self.state.applied();
        let request_id = RequestId::from_u128(u128::from(since) + 1);
        self.state.apply(since + 1, &[Proposal { request_id, since, now_ms: self.now_ms, command }]).remove(0)
    }

    fn run(&mut self, command: QueueCommand) {
        self.apply(Command::Queue(command)).unwrap();
    }

    fn label(&mut self, nodes: Vec<NodeId>, labels: &str) {
        self.apply(Command::SetLabels { nodes, set: labels.parse().unwrap(), removed: vec![] }).unwrap();
    }

    fn add(&mut self, request: Request) -> Outcome {
        self.apply(Command::Queue(QueueCommand::Add { request: Arc::new(request), workers: vec![A, B] }))
    }

    fn start(&mut self, id: u128, worker: NodeId) -> Result<Job, Failure> {
        let job = Job { seq: self.entry(id).seq, worker, id: RequestId::from_u128(self.state.applied().into()) };
        let (owner, epoch) = self.state.nodes().owner_of(worker).unwrap();
        let needs_release = self.entry(id).request.blob.is_some();
        self.apply(Command::Queue(QueueCommand::Start {
            job,
            boot: RequestId::default(),
            owner,
            epoch,
            needs_release,
            machine: None,
            clearance: None,
        }))
        .map(|_| job)
    }

    fn finish(&mut self, job: Job, code: i32) {
        let output = OutputTail { stdout: b"private output".to_vec(), ..OutputTail::default() };
        self.run(QueueCommand::Finish { job, end: End::Exited(code), output });
    }

    fn cancel(&mut self, id: u128) {
        self.run(QueueCommand::Cancel { id: RequestId::from_u128(id), force: false });
    }

    fn entry(&self, id: u128) -> &Entry {
        self.state.queue().find(RequestId::from_u128(id)).unwrap()
    }

    fn has(&self, id: u128) -> bool {
        self.state.queue().find(RequestId::from_u128(id)).is_some()
    }

    fn states(&self, id: u128) -> [TargetState; 2] {
        [A, B].map(|worker| self.entry(id).target(worker).unwrap().state())
    }

    fn event_kinds(&self) -> Vec<String> {
        self.state.events_after(0).filter_map(|event| Some(event.kind.strip_prefix("queue.")?.to_owned())).collect()
    }
}

fn request(id: u128) -> Request {
    Request {
        id: RequestId::from_u128(id),
        who: "socket".into(),
        token: None,
        site: None,
        action: Action::Exec { command: vec!["fix".into(), "private argument".into()], timeout_ms: 1 },
        blob: None,
        batch: None,
        max_failures: None,
        sealed: None,
        ttl_ms: TTL_MS,
    }
}

fn site_request(id: u128) -> Request {
    Request { who: "koeln".into(), token: Some(Digest([3; 32])), site: Some(SITE.into()), ..request(id) }
}

fn with_file(id: u128, size: u64) -> Request {
    Request { blob: Some(Blob { digest: Digest([9; 32]), size }), ..request(id) }
}

#[test]
fn each_worker_starts_its_targets_once_and_in_order() {
    let mut cluster = Cluster::new();
    cluster.add(request(2)).unwrap();
    cluster.add(request(1)).unwrap();
    assert!(cluster.start(1, A).is_err());
    let job = cluster.start(2, A).unwrap();
    assert!(cluster.start(2, A).is_err() && cluster.start(1, A).is_err());
    cluster.finish(job, 3);
    cluster.finish(job, 0);
    cluster.run(QueueCommand::Requeue { job });
    assert!(cluster.start(2, A).is_err());
    cluster.start(1, A).unwrap();
    assert_eq!([cluster.states(2), cluster.states(1)], [[Failed, Waiting], [Started, Waiting]]);
    assert_eq!(cluster.event_kinds(), ["added", "added", "failed"]);
    assert!(cluster.state.events_after(0).all(|event| !format!("{event:?}").contains("private")));
}

#[test]
fn event_of_a_command_has_no_digest_of_its_input() {
    let mut cluster = Cluster::new();
    cluster.add(with_file(1, 8)).unwrap();
    let added = cluster.state.events_after(0).find(|event| event.kind == "queue.added").unwrap();
    assert_eq!(added.detail("sha256"), None);
}

#[test]
fn former_owner_cannot_start_and_requeued_job_cannot_report() {
    let mut cluster = Cluster::new();
    cluster.add(request(1)).unwrap();
    let job = cluster.start(1, A).unwrap();
    cluster.run(QueueCommand::Requeue { job });
    let stale = QueueCommand::Start {
        job,
        boot: RequestId::default(),
        owner: OWNER,
        epoch: Epoch(0),
        needs_release: false,
        machine: None,
        clearance: None,
    };
    assert_eq!(cluster.apply(Command::Queue(stale)).unwrap_err().code, Code::StaleEpoch);
    cluster.start(1, A).unwrap();
    cluster.run(QueueCommand::Requeue { job });
    cluster.finish(job, 0);
    assert_eq!(cluster.states(1), [Started, Waiting]);
}

#[test]
fn batch_counts_only_started_targets() {
    let mut cluster = Cluster::new();
    cluster.add(Request { batch: Some(1), ..request(1) }).unwrap();
    let job = cluster.start(1, B).unwrap();
    assert!(cluster.start(1, A).is_err());
    cluster.finish(job, 0);
    cluster.start(1, A).unwrap();
}

#[test]
fn expiry_spares_started_targets_and_retention_removes_the_entry() {
    let mut cluster = Cluster::new();
    cluster.add(with_file(1, 5)).unwrap();
    let job = cluster.start(1, A).unwrap();
    cluster.now_ms += TTL_MS;
    assert!(cluster.start(1, B).is_err() && cluster.state.queue().has_expired(cluster.state.nodes(), cluster.now_ms));
    cluster.run(QueueCommand::Expire);
    assert!(!cluster.state.queue().has_expired(cluster.state.nodes(), cluster.now_ms));
    assert!(cluster.state.replicated_blobs().contains(&Digest([9; 32])));
    cluster.finish(job, 0);
    assert!(!cluster.state.replicated_blobs().contains(&Digest([9; 32])));
    assert_eq!(cluster.states(1), [Done, NotDone]);
    assert_eq!(cluster.event_kinds(), ["added", "expired", "finished"]);
    cluster.now_ms += RETENTION_MS;
    cluster.run(QueueCommand::Expire);
    assert_eq!(cluster.state.queue().usage(), Usage::default());
}

#[test]
fn cancellation_also_ends_a_target_that_is_requeued_later() {
    let mut cluster = Cluster::new();
    cluster.add(request(1)).unwrap();
    let job = cluster.start(1, A).unwrap();
    cluster.cancel(1);
    assert_eq!(cluster.states(1), [Started, NotDone]);
    cluster.run(QueueCommand::Requeue { job });
    assert_eq!(cluster.states(1), [NotDone, NotDone]);
}

#[test]
fn revoking_a_token_cancels_only_its_entries() {
    let mut cluster = Cluster::new();
    cluster.add(site_request(1)).unwrap();
    cluster.add(request(2)).unwrap();
    cluster.start(1, A).unwrap();
    cluster.apply(Command::RevokeToken { name: "koeln".into() }).unwrap();
    assert_eq!([cluster.states(1), cluster.states(2)], [[Started, NotDone], [Waiting, Waiting]]);
    assert!(cluster.entry(1).must_stop && !cluster.entry(2).must_stop);
    assert_eq!(cluster.add(site_request(3)).unwrap_err().code, Code::Unauthenticated);
}

#[test]
fn worker_that_left_the_site_does_not_run_the_sites_command() {
    let mut cluster = Cluster::new();
    cluster.add(site_request(1)).unwrap();
    cluster.label(vec![B], "site=bonn");
    cluster.start(1, A).unwrap();
    let job = cluster.start(1, B).unwrap();
    assert!(cluster.state.queue().current(job).is_none());
    assert_eq!(cluster.states(1), [Started, NotDone]);
}

#[test]
fn removal_ends_a_workers_targets_and_keeps_its_name() {
    let mut cluster = Cluster::new();
    cluster.add(request(1)).unwrap();
    cluster.add(request(2)).unwrap();
    cluster.start(1, A).unwrap();
    cluster.apply(Command::RemoveNode { node: A }).unwrap();
    assert_eq!([cluster.states(1), cluster.states(2)], [[Unknown, Waiting], [NotDone, Waiting]]);
    assert_eq!(cluster.entry(2).target(A).unwrap().name.as_deref(), Some("w2"));
}

#[test]
fn snapshot_keeps_the_queue_and_restore_ends_unfinished_targets_as_unknown() {
    let mut cluster = Cluster::new();
    cluster.add(with_file(1, 5)).unwrap();
    cluster.add(request(2)).unwrap();
    let job = cluster.start(1, A).unwrap();
    cluster.finish(job, 0);
    let job = cluster.start(2, A).unwrap();
    cluster.run(QueueCommand::Checkpoint { job, next_part: 7, output: OutputTail::DROPPED });
    let before = cluster.state.queue().clone();
    let mut bytes = Vec::new();
    snapshot::write(&cluster.state, b"", &mut bytes).unwrap();
    cluster.state = snapshot::read(&mut bytes.as_slice()).unwrap().0;
    assert_eq!(format!("{:?}", cluster.state.queue().entries), format!("{:?}", before.entries));
    assert_eq!(cluster.state.queue().unfinished, before.unfinished);
    assert_eq!(cluster.state.queue().current(job).unwrap().1.next_part, 7);

    cluster.state.restore(cluster.state.applied() + 1, None, NodeId::from_u128(99), cluster.now_ms / 1000);
    assert_eq!([cluster.states(1), cluster.states(2)], [[Done, Unknown], [Unknown, Unknown]]);
    assert_eq!((cluster.state.queue().workers().count(), cluster.state.queue().files().count()), (0, 0));
}

#[test]
fn target_takes_under_256_bytes_in_every_phase() {
    let id = RequestId::default();
    let started =
        Phase::Started(Attempt { job: id, boot: id, time_ms: u64::MAX, next_part: u32::MAX, needs_release: true });
    let ended = Phase::Ended { end: End::RemovedAfterStart, time_ms: u64::MAX, index: u64::MAX };
    for phase in [Phase::Waiting, started, ended] {
        let target = Target { phase, output: OutputTail::DROPPED, machine: None, name: None, clearance: None };
        assert!(longshore_wire::encode(&QueueRecord::Target(u64::MAX, A, Arc::new(target))).len() < 256);
    }
    assert!(size_of::<(NodeId, Target)>() < 256);
}

#[test]
fn rejected_file_evicts_nothing() {
    let mut cluster = Cluster::new();
    for id in 0..5 {
        cluster.add(with_file(id, MAX_FILE_BYTES)).unwrap();
        cluster.cancel(0);
    }
    assert_eq!(cluster.add(with_file(9, MAX_FILE_BYTES + 1)).unwrap_err().code, Code::TooLarge);
    assert_eq!(cluster.add(with_file(9, 1)).unwrap_err().code, Code::NoSpace);
    assert_eq!(cluster.state.queue().usage().entries, 5);
}

#[test]
fn site_token_fills_and_evicts_only_its_own_share() {
    let mut cluster = Cluster::new();
    cluster.add(request(0)).unwrap();
    cluster.cancel(0);
    for id in 1..=100 {
        cluster.add(site_request(id)).unwrap();
    }
    assert_eq!(cluster.add(site_request(101)).unwrap_err().code, Code::NoSpace);
    cluster.add(request(200)).unwrap();
    cluster.cancel(7);
    cluster.now_ms += 1;
    cluster.cancel(6);
    cluster.add(site_request(101)).unwrap();
    assert_eq!([0, 1, 6, 7].map(|id| cluster.has(id)), [true, true, true, false]);
}

#[test]
fn sites_together_evict_no_outcome_of_others_and_leave_each_other_room() {
    let mut cluster = Cluster::new();
    for id in 0..1000 {
        cluster.add(request(id)).unwrap();
        cluster.cancel(id);
    }
    let mut fill = |site: u128| {
        let request =
            |number: u128| Request { site: Some(format!("site={site}")), ..site_request(1000 * site + number) };
        (0..200).take_while(|number| cluster.add(request(*number)).is_ok()).count()
    };
    assert_eq!(Vec::from_iter((1..=12).map(&mut fill)), [100, 100, 100, 100, 100, 10, 10, 10, 10, 10, 10, 10]);
    assert!((0..1000).all(|id| cluster.has(id)));
    cluster.add(with_file(99_000, quota::MAX_FILE_BYTES)).unwrap();
}

#[test]
fn full_queue_stores_the_outcome_without_its_output() {
    let mut cluster = Cluster::new();
    cluster.add(request(1)).unwrap();
    let job = cluster.start(1, A).unwrap();
    cluster.state.queue.entry_mut(job.seq).unwrap().request_bytes = quota::QUOTA.record_bytes;
    cluster.finish(job, 0);
    assert_eq!(cluster.states(1), [Done, Waiting]);
    assert_eq!(cluster.entry(1).target(A).unwrap().output, OutputTail::DROPPED);
}

#[test]
fn output_keeps_its_end_its_errors_and_whole_characters() {
    let stdout = format!("{}end", "é".repeat(5000)).into_bytes();
    let mut output = OutputTail { stdout, stderr: b"oops".to_vec(), truncated: false };
    output.trim();
    assert_eq!((output.bytes(), output.stderr.as_slice(), output.truncated), (4095, &b"oops"[..], true));
    assert!(String::from_utf8(output.stdout).unwrap().ends_with("éend"));
}

#[test]
fn interrupted_file_waits_again_unless_it_was_released() {
    let mut cluster = Cluster::new();
    cluster.add(with_file(1, 5)).unwrap();
    let jobs = [A, B].map(|worker| cluster.start(1, worker).unwrap());
    cluster.run(QueueCommand::Release { job: jobs[1] });
    for job in jobs {
        let end = End::Failed(Failure::unknown(Code::Unavailable, "the worker restarted"));
        cluster.run(QueueCommand::Finish { job, end, output: OutputTail::default() });
    }
    cluster.run(QueueCommand::Release { job: jobs[0] });
    assert_eq!(cluster.states(1), [Waiting, Unknown]);
}
