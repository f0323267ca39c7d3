//! Tests of a complete worker against fake control nodes over TCP.

mod fake;

use crate::Worker;
use crate::services::site::open_stream;
use crate::socket::SocketDir;
use crate::testing::{disconnected_uplink, eventually, pack_script, spec};
use fake::{FakeControlNode, KvAction, wait_until_attached, worker_options};
use longshore_transport::{Backoff, Carrier, CloseInfo, Head, Secret};
use longshore_wire::credential::{NewSecret, Verifier};
use longshore_wire::heartbeat::Leases;
use longshore_wire::job::{JobRequest, PartRequest, ResponsePart};
use longshore_wire::kv::KvReply;
use longshore_wire::lease::LeaseLength;
use longshore_wire::log::{LogPage, LogRequest};
use longshore_wire::service::{Connect, Reach, ServiceCaller, ServiceDirectory, Upstream};
use longshore_wire::task::{NodeState, TaskSpec, TaskState};
use longshore_wire::worker::{ArchiveHead, AttachReply, WorkerCommand};
use longshore_wire::{Code, Digest, Epoch, Failure, Outcome, RequestId, TaskId, class, decode, encode};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

const TEST_TIMEOUT: Duration = Duration::from_secs(10);
/// An address at which nothing listens.
const UNREACHABLE_URI: &str = "longshore://127.0.0.1:1;transport=tcp";

/// Has the worker download an archive from its owner.
async fn push_archive(control: &FakeControlNode, epoch: u64, digest: Digest, bytes: &[u8]) -> Result<(), Failure> {
    *control.archive.lock().unwrap() = bytes.to_vec();
    let head = ArchiveHead { epoch: Epoch(epoch), digest, size: bytes.len() as u64 };
    control.session().request(class::FETCH, encode(&head), TEST_TIMEOUT).await.map(drop)
}

/// Starts a script as task `t-1`, using epoch 1.
async fn run_script(control: &FakeControlNode, script: &str) -> TaskSpec {
    let (digest, bytes) = pack_script(script);
    push_archive(control, 1, digest, &bytes).await.unwrap();
    let spec = TaskSpec { digest, ..spec("t-1", &["./run.sh"]) };
    control.send_command(1, WorkerCommand::Deploy(Box::new(spec.clone().into()))).await.unwrap();
    spec
}

async fn wait_for_task_state(control: &FakeControlNode, state: TaskState) {
    eventually(&format!("a report of {state}"), || {
        let reports = control.reports.lock().unwrap();
        reports.last()?.tasks.iter().any(|task| task.state == state).then_some(())
    })
    .await;
}

/// Stops the worker, and panics if that takes too long.
async fn stop(worker: &Worker) {
    tokio::time::timeout(TEST_TIMEOUT * 2, worker.stop(TEST_TIMEOUT))
        .await
        .expect("the worker stops within its deadline");
    worker.stopped().await;
}

/// Polls the task's log until it contains `expected`, and returns it.
async fn wait_for_log(control: &FakeControlNode, spec: &TaskSpec, tail: Option<u64>, expected: &str) -> String {
    let request =
        LogRequest { task: spec.task.clone(), from: None, tail, run: None, bytes: 4096, filter: None, wait_ms: 0 };
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let page = control.session().request(class::LOGS, encode(&request), TEST_TIMEOUT).await;
        let page: LogPage = page.map(|page| longshore_wire::decode(&page).unwrap()).unwrap_or_default();
        let text = String::from_utf8(page.lines).unwrap();
        if text.contains(expected) {
            return text;
        }
        assert!(tokio::time::Instant::now() < deadline, "no '{expected}' in {text}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn one_session_carries_archives_commands_logs_and_requests() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let worker = Worker::start(worker_options(dir.path(), &[&control])).await.unwrap();
    assert_eq!(wait_until_attached(&worker, &control).await, Carrier::Tcp);

    let spec = run_script(&control, "for n in 1 2 3; do echo line $n; done; exec sleep 100").await;
    wait_for_task_state(&control, TaskState::Running).await;
    assert_eq!(control.reports.lock().unwrap().last().unwrap().archives, [spec.digest]);
    assert_eq!(push_archive(&control, 1, Digest([9; 32]), b"no tar").await.unwrap_err().code, Code::Corrupt);

    let log = wait_for_log(&control, &spec, Some(2), "line 3").await.into_bytes();
    assert!(log[..43].ends_with(b"Z 1 stdout F line 2\n") && log.ends_with(b"Z 1 stdout F line 3\n"));

    // A request without a worker id is treated as the owner's; one with a worker id goes to the handlers.
    let session = control.session();
    let worker_id = Some(worker.node_id());
    let addressed = |class| Head { worker: worker_id, ..Head::from(class) };
    assert_eq!(session.request(addressed("echo"), "hello", TEST_TIMEOUT).await.unwrap(), "hello");
    assert_eq!(session.request(addressed(class::ORDER), "", TEST_TIMEOUT).await.unwrap_err().code, Code::NotFound);
    assert_eq!(session.request("echo", "hello", TEST_TIMEOUT).await.unwrap_err().code, Code::Unsupported);

    stop(&worker).await;
    let last = control.reports.lock().unwrap().last().unwrap().clone();
    assert_eq!(last.state, NodeState::Stopped);
    assert!(last.tasks.iter().all(|task| task.state == TaskState::Pending && task.exit_code == Some(143)));
}

#[tokio::test]
async fn the_owner_sends_the_service_directory_and_opens_service_streams() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let worker = Worker::start(worker_options(dir.path(), &[&control])).await.unwrap();
    wait_until_attached(&worker, &control).await;
    let session = control.session();
    let directory = ServiceDirectory { site: Some("oslo".into()), ..ServiceDirectory::default() };
    session.notify(class::SERVICE_DIRECTORY, session.peer().key.seal(&encode(&directory))).await.unwrap();
    let stored = eventually("the stored directory", || std::fs::read(dir.path().join("service-directory.json")).ok());
    assert_eq!(serde_json::from_slice::<ServiceDirectory>(&stored.await).unwrap(), directory);

    let upstream = Upstream { service: "db/sql".into(), reach: Reach::Cluster, instance: None };
    let request = Connect { upstream, caller: ServiceCaller::Operator("admin".into()), node: None };
    assert_eq!(open_stream(&session, &request).await.err().unwrap().code, Code::NotFound);
    stop(&worker).await;
}

#[tokio::test]
async fn log_of_stopped_task_is_readable() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let worker = Worker::start(worker_options(dir.path(), &[&control])).await.unwrap();
    wait_until_attached(&worker, &control).await;
    let spec = run_script(&control, "trap 'echo bye; exit 0' TERM; echo hi; while :; do sleep 0.02; done").await;
    wait_for_log(&control, &spec, None, "F hi\n").await;
    let command = WorkerCommand::Stop { task: spec.task.clone(), grace_ms: None, recorded_losses: None };
    control.send_command(1, command.clone()).await.unwrap();
    control.send_command(1, command).await.unwrap();
    let log = wait_for_log(&control, &spec, None, "exited with code").await;
    assert!(log.contains("bye\n"), "{log}");
    let has_no_tasks = || control.reports.lock().unwrap().last()?.tasks.is_empty().then_some(());
    eventually("a report without the task", has_no_tasks).await;
    stop(&worker).await;
}

#[tokio::test]
async fn worker_is_redirected_to_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let (first, owner) = (FakeControlNode::start(1, 1).await, FakeControlNode::start(2, 5).await);
    first.redirect_to(&owner, &[UNREACHABLE_URI.parse().unwrap(), owner.uri()]);
    let worker = Worker::start(worker_options(dir.path(), &[&first])).await.unwrap();
    assert_eq!(wait_until_attached(&worker, &owner).await, Carrier::Tcp);
    tokio::time::timeout(TEST_TIMEOUT, first.session().closed()).await.expect("the first session is closed");
    stop(&worker).await;
}

#[tokio::test]
async fn worker_follows_redirect_and_retry_delay_of_a_closed_session() {
    let dir = tempfile::tempdir().unwrap();
    let (first, other) = (FakeControlNode::start(1, 1).await, FakeControlNode::start(2, 5).await);
    let worker = Worker::start(worker_options(dir.path(), &[&first])).await.unwrap();
    wait_until_attached(&worker, &first).await;
    let retry_after = Duration::from_millis(600);
    let closed_at = std::time::Instant::now();
    let reason = || Failure::new(Code::Unavailable, "this control node is stopping");
    let go_to = vec![UNREACHABLE_URI.parse().unwrap(), other.uri()];
    first.session().close(CloseInfo { reason: reason(), retry_after: Some(retry_after), redirect_to: go_to });
    wait_until_attached(&worker, &other).await;
    assert!(closed_at.elapsed() >= retry_after, "{:?}", closed_at.elapsed());
    assert_eq!(first.attach_requests.lock().unwrap().len(), 1);
    assert_eq!(other.attach_requests.lock().unwrap().len(), 1);

    // If the redirect target is unreachable, the worker falls back to the configured addresses.
    *first.attach_replies.lock().unwrap() = [first.accept_reply(6)].into();
    other.session().close(CloseInfo {
        reason: reason(),
        retry_after: None,
        redirect_to: vec![UNREACHABLE_URI.parse().unwrap()],
    });
    wait_until_attached(&worker, &first).await;
    stop(&worker).await;
}

#[tokio::test]
async fn short_lease_shortens_the_reconnect_backoff() {
    const ATTEMPTS: usize = 100;
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let mut options = worker_options(dir.path(), &[&control]);
    // The attempts would take about 25 s, which is more than `eventually` waits. The lease makes that 4 s.
    options.backoff = Backoff::new(Duration::from_millis(500), Duration::from_millis(500));
    let worker = Worker::start(options).await.unwrap();
    wait_until_attached(&worker, &control).await;
    let (digest, bytes) = pack_script("exec sleep 100");
    push_archive(&control, 1, digest, &bytes).await.unwrap();
    let spec = TaskSpec { digest, exclusive: true, ..spec("t-1", &["./run.sh"]) };
    let tasks = vec![(spec.task.clone(), spec.revision, LeaseLength::MIN)];
    control.leases.set(Leases { number: 1, tasks }).unwrap();
    control.send_command(1, WorkerCommand::Deploy(Box::new(spec.into()))).await.unwrap();
    wait_for_task_state(&control, TaskState::Running).await;

    *control.attach_replies.lock().unwrap() = [AttachReply::Wait { retry_after_ms: 0, reason: "soon".into() }].into();
    control.session().abort();
    eventually("the attempts", || (control.attach_requests.lock().unwrap().len() > ATTEMPTS).then_some(())).await;
    stop(&worker).await;
}

#[tokio::test]
async fn job_output_can_be_fetched_again_over_a_later_session() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let worker = Worker::start(worker_options(dir.path(), &[&control])).await.unwrap();
    wait_until_attached(&worker, &control).await;
    let boot = control.attach_requests.lock().unwrap()[0].boot;
    let send = async |class: &str, id: u128, body: Vec<u8>| {
        let head = Head { class, worker: Some(worker.node_id()), id: RequestId::from_u128(id) };
        control.session().request(head, body, TEST_TIMEOUT).await
    };
    let start_job = async |id, service: &str| {
        let body = b"\x00\xff".to_vec();
        let caller = "test".to_owned();
        let request = JobRequest {
            id: None,
            service: service.into(),
            body,
            caller,
            timeout_ms: 9000,
            disconnect_grace_ms: 0,
            max_part_bytes: 4096,
        };
        send(class::ASK, id, encode(&request)).await.map(|part| decode::<ResponsePart>(&part).unwrap())
    };
    let fetch_part = async |id, boot| {
        let more = PartRequest { job: RequestId::from_u128(id), number: 0, max_part_bytes: 4096, boot };
        decode::<ResponsePart>(&send(class::MORE, 0, encode(&more)).await.unwrap()).unwrap()
    };
    let part_bytes = |part: ResponsePart| match part {
        // On a busy machine, the end of the job may be reported in a later part.
        ResponsePart::More(bytes) | ResponsePart::Last(bytes) => bytes,
        other => panic!("{other:?}"),
    };
    assert_eq!(part_bytes(start_job(1, "echo").await.unwrap()), [0, 255]);
    assert!(matches!(
        start_job(2, "nothing").await.unwrap(),
        ResponsePart::Failed(Failure { code: Code::Unsupported, .. })
    ));
    // Output produced during one session is still available in the next.
    control.session().abort();
    eventually("a second session", || (control.attach_requests.lock().unwrap().len() == 2).then_some(())).await;
    wait_until_attached(&worker, &control).await;
    assert_eq!(part_bytes(fetch_part(1, None).await), [0, 255]);
    assert_eq!(fetch_part(3, None).await, ResponsePart::Forgotten);
    assert_eq!(fetch_part(3, Some(boot)).await, ResponsePart::NeverReceived);
    // A job that has already run gets the same rejection, so the outcome must not be "not done".
    let rejection = start_job(3, "echo").await.unwrap_err();
    assert_eq!((rejection.code, rejection.outcome), (Code::Conflict, Outcome::Unknown));
    stop(&worker).await;
}

#[tokio::test]
async fn worker_tunnels_to_an_owner_that_it_cannot_dial() {
    let dir = tempfile::tempdir().unwrap();
    let (first, owner) = (FakeControlNode::start(1, 1).await, FakeControlNode::start(2, 5).await);
    first.redirect_to(&owner, &[UNREACHABLE_URI.parse().unwrap()]);
    first.tunnel_target.set(Arc::clone(&owner)).ok().unwrap();
    let worker = Worker::start(worker_options(dir.path(), &[&first])).await.unwrap();
    assert_eq!(wait_until_attached(&worker, &owner).await, Carrier::Tunnel);
    assert!(!first.session().is_closed());
    owner.send_command(5, WorkerCommand::DropArchives { digests: Vec::new() }).await.unwrap();

    *first.attach_replies.lock().unwrap() = [first.accept_reply(6)].into();
    owner.notify_moved(&first, &[first.uri()]).await;
    assert_eq!(wait_until_attached(&worker, &first).await, Carrier::Tcp);
    let outer_session = first.sessions.lock().unwrap()[0].clone();
    tokio::time::timeout(TEST_TIMEOUT, outer_session.closed())
        .await
        .expect("the tunnel and its outer session are closed");
    first.send_command(6, WorkerCommand::DropArchives { digests: Vec::new() }).await.unwrap();
    stop(&worker).await;
}

#[tokio::test]
async fn worker_leaves_its_tunnel_once_the_owner_answers_and_no_stream_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let (first, owner) = (FakeControlNode::start(1, 1).await, FakeControlNode::start(2, 5).await);
    first.redirect_to(&owner, &[owner.uri()]);
    first.tunnel_target.set(Arc::clone(&owner)).ok().unwrap();
    owner.is_busy.store(true, Ordering::Relaxed);
    let mut options = worker_options(dir.path(), &[&first]);
    options.backoff = Backoff::new(Duration::from_micros(100), Duration::from_micros(100));
    let worker = Worker::start(options).await.unwrap();
    assert_eq!(wait_until_attached(&worker, &owner).await, Carrier::Tunnel);
    let session = || worker.session().borrow().clone().unwrap();

    let transfer = session().open(class::MEMBERS, "").await.unwrap();
    eventually("the stream", || (session().stream_count() > 0).then_some(())).await;
    owner.is_busy.store(false, Ordering::Relaxed);
    // Long enough for at least ten attempts.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(session().peer().carrier, Carrier::Tunnel);

    *owner.attach_replies.lock().unwrap() =
        [AttachReply::Wait { retry_after_ms: 1, reason: "soon".into() }, owner.accept_reply(5)].into();
    drop(transfer);
    eventually("a direct session", || (session().peer().carrier == Carrier::Tcp).then_some(())).await;
    tokio::time::timeout(TEST_TIMEOUT, first.session().closed()).await.expect("the outer session is closed");
    stop(&worker).await;
}

#[tokio::test]
async fn current_session_stays_open_until_the_new_owner_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let (previous, next) = (FakeControlNode::start(1, 1).await, FakeControlNode::start(2, 2).await);
    previous.tunnel_target.set(Arc::clone(&next)).ok().unwrap();
    let worker = Worker::start(worker_options(dir.path(), &[&previous])).await.unwrap();
    wait_until_attached(&worker, &previous).await;
    // The session with the previous owner stays open while the new owner is not ready.
    *next.attach_replies.lock().unwrap() =
        [AttachReply::Wait { retry_after_ms: 1, reason: "soon".into() }, next.accept_reply(2)].into();
    previous.notify_moved(&next, &[next.uri()]).await;
    wait_until_attached(&worker, &next).await;
    assert!(next.attach_requests.lock().unwrap().len() >= 2);
    let stale = previous.send_command(1, WorkerCommand::DropArchives { digests: Vec::new() }).await.unwrap_err();
    assert_eq!(stale.code, Code::StaleEpoch, "the previous owner must be rejected");
    tokio::time::timeout(TEST_TIMEOUT, previous.session().closed()).await.expect("the previous session is closed");
    stop(&worker).await;
}

#[tokio::test]
async fn replaced_owner_is_rejected_even_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 7).await;
    let worker = Worker::start(worker_options(dir.path(), &[&control])).await.unwrap();
    wait_until_attached(&worker, &control).await;
    let stale = control.send_command(6, WorkerCommand::DropArchives { digests: Vec::new() }).await.unwrap_err();
    assert_eq!(stale.code, Code::StaleEpoch);
    assert_eq!(push_archive(&control, 6, Digest([9; 32]), b"x").await.unwrap_err().code, Code::StaleEpoch);
    drop(worker);

    // The highest epoch survives a restart of the worker.
    *control.attach_replies.lock().unwrap() = [control.accept_reply(6)].into();
    let worker = restart_worker(dir.path(), &control).await;
    eventually("two rejected attaches", || (control.attach_requests.lock().unwrap().len() >= 3).then_some(())).await;
    assert!(worker.session().borrow().is_err());
    assert!(control.attach_requests.lock().unwrap().iter().skip(1).all(|attach| attach.epoch == Epoch(7)));
    *control.attach_replies.lock().unwrap() = [control.accept_reply(8)].into();
    wait_until_attached(&worker, &control).await;
    stop(&worker).await;
}

/// Starts a worker in the data directory of one that was just dropped, retrying until the lock is released.
async fn restart_worker(dir: &std::path::Path, control: &FakeControlNode) -> Worker {
    for _ in 0..200 {
        match Worker::start(worker_options(dir, &[control])).await {
            Ok(worker) => return worker,
            Err(crate::StartError::InUse(_)) => tokio::time::sleep(Duration::from_millis(20)).await,
            Err(error) => panic!("{error}"),
        }
    }
    panic!("the data directory lock was never released");
}

#[tokio::test]
async fn write_is_retried_with_the_same_id_after_session_loss() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let worker = Worker::start(worker_options(dir.path(), &[&control])).await.unwrap();
    wait_until_attached(&worker, &control).await;
    run_script(&control, "exec sleep 100").await;
    wait_for_task_state(&control, TaskState::Running).await;
    let write_reply = KvReply::Written { revision: 4, created: true };
    control.kv_actions.lock().unwrap().extend([
        KvAction::AbortSession,
        KvAction::AbortSession,
        KvAction::Reply(write_reply),
    ]);

    let socket = SocketDir::choose(&dir.path().canonicalize().unwrap()).unwrap().app_socket_path(&TaskId("t-1".into()));
    let mut stream = UnixStream::connect(socket).await.unwrap();
    let request = "PUT /v1/kv/k HTTP/1.1\r\nHost: app\r\nConnection: close\r\nContent-Length: 1\r\n\r\nv";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    let requests = control.kv_requests.lock().unwrap().clone();
    assert_eq!(requests.len(), 3);
    assert!(requests.iter().all(|kv| kv.write == requests[0].write
        && kv.fence.is_some_and(|fence| fence.revision == 1)
        && kv.task == TaskId("t-1".into())));
    stop(&worker).await;
}

#[tokio::test]
async fn call_without_a_session_fails_after_the_session_timeout() {
    let uplink = disconnected_uplink().with_session_timeout(Duration::from_millis(50));
    let request = longshore_wire::kv::KvRequest::delete("k");
    let task_request = longshore_wire::worker::TaskKv { task: TaskId("t-1".into()), fence: None, write: None, request };
    let failure = tokio::time::timeout(TEST_TIMEOUT, uplink.call_kv(task_request)).await.unwrap().unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::NotConnected, Outcome::NotDone));
}

#[tokio::test]
async fn wrong_secret_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let mut bad_options = worker_options(dir.path(), &[&control]);
    bad_options.secret = Secret::from_bytes(b"not the secret at all").unwrap();
    let worker = Worker::start(bad_options).await.unwrap();
    let session = worker.session();
    let reason = || session.borrow().as_ref().err().filter(|reason| reason.contains("credential 'worker'")).cloned();
    eventually("an error that names the credential", reason).await;
    stop(&worker).await;
}

#[tokio::test]
async fn worker_generates_a_new_secret_and_reconnects_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let control = FakeControlNode::start(1, 1).await;
    let worker = Worker::start(worker_options(dir.path(), &[&control])).await.unwrap();
    wait_until_attached(&worker, &control).await;
    let Verifier { salt, iterations, .. } = control.verifier.lock().unwrap().clone();
    let rotation = encode(&NewSecret { secret: 2, salt, iterations });
    control.session().notify(class::NEW_SECRET, rotation).await.unwrap();
    eventually("a session with the new secret", || (control.sessions.lock().unwrap().len() == 2).then_some(())).await;
    stop(&worker).await;
    drop(worker);

    // The configuration still has the old secret, which this control node no longer accepts.
    let worker = restart_worker(dir.path(), &control).await;
    wait_until_attached(&worker, &control).await;
    stop(&worker).await;
}

#[tokio::test]
async fn worker_stays_with_cut_off_owner_until_a_new_owner_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let (owner, next) = (FakeControlNode::start(1, 4).await, FakeControlNode::start(2, 5).await);
    let wait_reply =
        AttachReply::Wait { retry_after_ms: 1, reason: "no newer owner of this worker is known yet".into() };
    *next.attach_replies.lock().unwrap() = [wait_reply].into();
    let worker = Worker::start(worker_options(dir.path(), &[&owner])).await.unwrap();
    wait_until_attached(&worker, &owner).await;
    owner.notify_cut_off(&[next.uri()]).await;
    eventually("an attach request to the other node", || next.attach_requests.lock().unwrap().first().map(drop)).await;
    assert_eq!(next.attach_requests.lock().unwrap()[0].epoch, Epoch(5), "the attach must require a newer owner");
    owner.send_command(4, WorkerCommand::DropArchives { digests: Vec::new() }).await.unwrap();
    assert_eq!(owner.sessions.lock().unwrap().len(), 1, "the session with the owner must stay open");

    *next.attach_replies.lock().unwrap() = [next.accept_reply(5)].into();
    wait_until_attached(&worker, &next).await;
    tokio::time::timeout(TEST_TIMEOUT, owner.session().closed()).await.expect("the old session is closed");
    stop(&worker).await;
}
