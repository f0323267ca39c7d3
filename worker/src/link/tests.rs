//! Tests of a complete worker against fake control nodes over TCP.

mod fake;

use crate::Worker;
use crate::socket::SocketFolder;
use crate::testing::{eventually, no_uplink, pack_script, spec};
use fake::{Fake, OnKv, attached, options};
use longshore_transport::{Carrier, Ending, Head, Secret, failure_of};
use longshore_wire::ask::{Ask, More, Part};
use longshore_wire::credential::{NewSecret, Verifier};
use longshore_wire::kv::KvReply;
use longshore_wire::log::{LogPage, LogRequest};
use longshore_wire::task::{NodeState, TaskSpec, TaskState};
use longshore_wire::worker::{ArchiveHead, AttachReply, Order};
use longshore_wire::{Code, Digest, Epoch, Failure, Outcome, RequestId, TaskId, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

const SECONDS: Duration = Duration::from_secs(10);
/// An address at which nothing listens.
const DEAD: &str = "longshore://127.0.0.1:1;transport=tcp";

/// Pushes an archive as the owner.
async fn push(control: &Fake, epoch: u64, digest: Digest, bytes: &[u8]) -> Result<(), Failure> {
    let head = ArchiveHead { epoch: Epoch(epoch), digest, size: bytes.len() as u64 };
    let mut stream = control.session().open(class::ARCHIVE, encode(&head)).await.unwrap();
    let pushing = async {
        stream.write_all(bytes).await?;
        stream.shutdown().await?;
        stream.read_to_end(&mut Vec::new()).await
    };
    pushing.await.map(drop).map_err(|error| failure_of(&error).unwrap().clone())
}

/// Starts a script as task `t-1`, using epoch 1.
async fn run_script(control: &Fake, script: &str) -> TaskSpec {
    let (digest, bytes) = pack_script(script);
    push(control, 1, digest, &bytes).await.unwrap();
    let spec = TaskSpec { digest, ..spec("t-1", &["./run.sh"]) };
    control.order(1, Order::Start(Box::new(spec.clone()))).await.unwrap();
    spec
}

async fn reported(control: &Fake, state: TaskState) {
    eventually(&format!("a report of {state}"), || {
        let reports = control.reports.lock().unwrap();
        reports.last()?.tasks.iter().any(|task| task.state == state).then_some(())
    })
    .await;
}

async fn stop(worker: &Worker) {
    tokio::time::timeout(SECONDS * 2, worker.stop(SECONDS)).await.expect("the worker stops within its deadline");
    worker.stopped().await;
}

/// Polls the task's log until it contains `expected`, and returns it.
async fn log_with(control: &Fake, spec: &TaskSpec, tail: Option<u64>, part: &str) -> String {
    let request = LogRequest { task: spec.task.clone(), from: None, tail, run: None, bytes: 4096 };
    let deadline = tokio::time::Instant::now() + SECONDS;
    loop {
        let page = control.session().request(class::LOGS, encode(&request), SECONDS).await;
        let page: LogPage = page.map(|page| longshore_wire::decode(&page).unwrap()).unwrap_or_default();
        let text = String::from_utf8(page.lines).unwrap();
        if text.contains(part) {
            return text;
        }
        assert!(tokio::time::Instant::now() < deadline, "no '{part}' in {text}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn one_session_carries_archives_commands_logs_and_requests() {
    let dir = tempfile::tempdir().unwrap();
    let control = Fake::start(1, 1).await;
    let worker = Worker::start(options(dir.path(), &[&control])).await.unwrap();
    assert_eq!(attached(&worker, &control).await, Carrier::Tcp);

    let (absent, _) = pack_script("false");
    let order = Order::Start(Box::new(TaskSpec { digest: absent, ..spec("t-9", &["./run.sh"]) }));
    assert_eq!(control.order(1, order).await.unwrap_err().code, Code::NotFound);
    let spec = run_script(&control, "for n in 1 2 3; do echo line $n; done; exec sleep 100").await;
    reported(&control, TaskState::Running).await;
    assert_eq!(control.reports.lock().unwrap().last().unwrap().archives, [spec.digest]);
    assert_eq!(push(&control, 1, Digest([9; 32]), b"no tar").await.unwrap_err().code, Code::Corrupt);

    let seen = log_with(&control, &spec, Some(2), "line 3").await.into_bytes();
    assert!(seen[..43].ends_with(b"Z 1 stdout F line 2\n") && seen.ends_with(b"Z 1 stdout F line 3\n"));

    // A request without a worker id is treated as the owner's; one with a worker id goes to the handlers.
    let session = control.session();
    let worker_id = Some(worker.node_id());
    let named = |class| Head { worker: worker_id, ..Head::from(class) };
    assert_eq!(session.request(named("echo"), "hello", SECONDS).await.unwrap(), "hello");
    assert_eq!(session.request(named(class::ORDER), "", SECONDS).await.unwrap_err().code, Code::NotFound);
    assert_eq!(session.request("echo", "hello", SECONDS).await.unwrap_err().code, Code::Unsupported);

    stop(&worker).await;
    let last = control.reports.lock().unwrap().last().unwrap().clone();
    assert_eq!(last.state, NodeState::Stopped);
    assert!(last.tasks.iter().all(|task| task.state == TaskState::Pending && task.exit_code == Some(143)));
}

#[tokio::test]
async fn log_of_stopped_task_is_readable() {
    let dir = tempfile::tempdir().unwrap();
    let control = Fake::start(1, 1).await;
    let worker = Worker::start(options(dir.path(), &[&control])).await.unwrap();
    attached(&worker, &control).await;
    let spec = run_script(&control, "trap 'echo bye; exit 0' TERM; echo hi; while :; do sleep 0.02; done").await;
    log_with(&control, &spec, None, "F hi\n").await;
    control.order(1, Order::Stop { task: spec.task.clone(), grace_ms: None }).await.unwrap();
    control.order(1, Order::Stop { task: spec.task.clone(), grace_ms: None }).await.unwrap();
    let rest = log_with(&control, &spec, None, "ended with code").await;
    assert!(rest.contains("bye\n"), "{rest}");
    let gone = || control.reports.lock().unwrap().last()?.tasks.is_empty().then_some(());
    eventually("a report without the task", gone).await;
    stop(&worker).await;
}

#[tokio::test]
async fn worker_is_redirected_to_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let (first, owner) = (Fake::start(1, 1).await, Fake::start(2, 5).await);
    first.sends_to(&owner, &[DEAD.parse().unwrap(), owner.uri()]);
    let worker = Worker::start(options(dir.path(), &[&first])).await.unwrap();
    assert_eq!(attached(&worker, &owner).await, Carrier::Tcp);
    tokio::time::timeout(SECONDS, first.session().closed()).await.expect("the first session is closed");
    stop(&worker).await;
}

#[tokio::test]
async fn worker_follows_redirect_and_retry_delay_of_a_closed_session() {
    let dir = tempfile::tempdir().unwrap();
    let (first, other) = (Fake::start(1, 1).await, Fake::start(2, 5).await);
    let worker = Worker::start(options(dir.path(), &[&first])).await.unwrap();
    attached(&worker, &first).await;
    let wait = Duration::from_millis(600);
    let steered = std::time::Instant::now();
    let reason = || Failure::new(Code::Unavailable, "this control node is stopping");
    let go_to = vec![DEAD.parse().unwrap(), other.uri()];
    first.session().close(Ending { reason: reason(), retry_after: Some(wait), go_to });
    attached(&worker, &other).await;
    assert!(steered.elapsed() >= wait, "{:?}", steered.elapsed());
    assert_eq!(first.attached.lock().unwrap().len(), 1);
    assert_eq!(other.attached.lock().unwrap().len(), 1);

    // If the redirect target is unreachable, the worker falls back to the configured addresses.
    *first.attach.lock().unwrap() = [first.accepts(6)].into();
    other.session().close(Ending { reason: reason(), retry_after: None, go_to: vec![DEAD.parse().unwrap()] });
    attached(&worker, &first).await;
    stop(&worker).await;
}

#[tokio::test]
async fn job_output_can_be_fetched_again_over_a_later_session() {
    let dir = tempfile::tempdir().unwrap();
    let control = Fake::start(1, 1).await;
    let worker = Worker::start(options(dir.path(), &[&control])).await.unwrap();
    attached(&worker, &control).await;
    let boot = control.attached.lock().unwrap()[0].boot;
    let send = async |class: &str, id: u128, body: Vec<u8>| {
        let head = Head { class, worker: Some(worker.node_id()), id: RequestId::from_u128(id) };
        control.session().request(head, body, SECONDS).await
    };
    let ask = async |id, service: &str| {
        let body = b"\x00\xff".to_vec();
        let caller = "test".to_owned();
        let ask = Ask { id: None, service: service.into(), body, caller, timeout_ms: 9000, away_ms: 0, part: 4096 };
        send(class::ASK, id, encode(&ask)).await.map(|part| decode::<Part>(&part).unwrap())
    };
    let more = async |id, boot| {
        let more = More { job: RequestId::from_u128(id), number: 0, part: 4096, boot };
        decode::<Part>(&send(class::MORE, 0, encode(&more)).await.unwrap()).unwrap()
    };
    let bytes = |part: Part| match part {
        // On a busy machine, the end of the job may be reported in a later part.
        Part::More(bytes) | Part::Last(bytes) => bytes,
        other => panic!("{other:?}"),
    };
    assert_eq!(bytes(ask(1, "echo").await.unwrap()), [0, 255]);
    assert!(matches!(ask(2, "nothing").await.unwrap(), Part::Failed(Failure { code: Code::NotFound, .. })));
    // Output produced during one session is still available in the next.
    control.session().abort();
    eventually("a second session", || (control.attached.lock().unwrap().len() == 2).then_some(())).await;
    attached(&worker, &control).await;
    assert_eq!(bytes(more(1, None).await), [0, 255]);
    assert_eq!(more(3, None).await, Part::Forgotten);
    assert_eq!(more(3, Some(boot)).await, Part::NeverAsked);
    // A job that has already run gets the same rejection, so the outcome must not be "not done".
    let refused = ask(3, "echo").await.unwrap_err();
    assert_eq!((refused.code, refused.outcome), (Code::Conflict, Outcome::Unknown));
    stop(&worker).await;
}

#[tokio::test]
async fn worker_tunnels_to_an_owner_that_it_cannot_dial() {
    let dir = tempfile::tempdir().unwrap();
    let (first, owner) = (Fake::start(1, 1).await, Fake::start(2, 5).await);
    first.sends_to(&owner, &[DEAD.parse().unwrap()]);
    first.beyond.set(Arc::clone(&owner)).ok().unwrap();
    let worker = Worker::start(options(dir.path(), &[&first])).await.unwrap();
    assert_eq!(attached(&worker, &owner).await, Carrier::Tunnel);
    assert!(!first.session().is_closed());
    owner.order(5, Order::DropArchives { digests: Vec::new() }).await.unwrap();

    *first.attach.lock().unwrap() = [first.accepts(6)].into();
    owner.moved(&first, &[first.uri()]).await;
    assert_eq!(attached(&worker, &first).await, Carrier::Tcp);
    let carrier = first.sessions.lock().unwrap()[0].clone();
    tokio::time::timeout(SECONDS, carrier.closed()).await.expect("the tunnel and its outer session are closed");
    first.order(6, Order::DropArchives { digests: Vec::new() }).await.unwrap();
    stop(&worker).await;
}

#[tokio::test]
async fn current_session_stays_open_until_the_new_owner_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let (previous, next) = (Fake::start(1, 1).await, Fake::start(2, 2).await);
    previous.beyond.set(Arc::clone(&next)).ok().unwrap();
    let worker = Worker::start(options(dir.path(), &[&previous])).await.unwrap();
    attached(&worker, &previous).await;
    // The session with the previous owner stays open while the new owner is not ready.
    *next.attach.lock().unwrap() =
        [AttachReply::Wait { retry_after_ms: 1, reason: "soon".into() }, next.accepts(2)].into();
    previous.moved(&next, &[next.uri()]).await;
    attached(&worker, &next).await;
    assert!(next.attached.lock().unwrap().len() >= 2);
    let stale = previous.order(1, Order::DropArchives { digests: Vec::new() }).await.unwrap_err();
    assert_eq!(stale.code, Code::StaleEpoch, "the previous owner must be rejected");
    tokio::time::timeout(SECONDS, previous.session().closed()).await.expect("the previous session is closed");
    stop(&worker).await;
}

#[tokio::test]
async fn replaced_owner_is_rejected_even_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let control = Fake::start(1, 7).await;
    let worker = Worker::start(options(dir.path(), &[&control])).await.unwrap();
    attached(&worker, &control).await;
    let stale = control.order(6, Order::DropArchives { digests: Vec::new() }).await.unwrap_err();
    assert_eq!(stale.code, Code::StaleEpoch);
    assert_eq!(push(&control, 6, Digest([9; 32]), b"x").await.unwrap_err().code, Code::StaleEpoch);
    drop(worker);

    // The highest epoch survives a restart of the worker.
    *control.attach.lock().unwrap() = [control.accepts(6)].into();
    let worker = eventually_started(dir.path(), &control).await;
    eventually("two rejected attaches", || (control.attached.lock().unwrap().len() >= 3).then_some(())).await;
    assert!(worker.session().borrow().is_err());
    assert!(control.attached.lock().unwrap().iter().skip(1).all(|attach| attach.epoch == Epoch(7)));
    *control.attach.lock().unwrap() = [control.accepts(8)].into();
    attached(&worker, &control).await;
    stop(&worker).await;
}

/// Starts a worker in the data directory of one that was just dropped, retrying until the lock is released.
async fn eventually_started(dir: &std::path::Path, control: &Fake) -> Worker {
    for _ in 0..200 {
        match Worker::start(options(dir, &[control])).await {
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
    let control = Fake::start(1, 1).await;
    let worker = Worker::start(options(dir.path(), &[&control])).await.unwrap();
    attached(&worker, &control).await;
    run_script(&control, "exec sleep 100").await;
    reported(&control, TaskState::Running).await;
    let written = KvReply::Written { revision: 4, created: true };
    control.on_kv.lock().unwrap().extend([OnKv::Cut, OnKv::Cut, OnKv::Answer(written)]);

    let socket = SocketFolder::choose(&dir.path().canonicalize().unwrap()).unwrap().path_of(&TaskId("t-1".into()));
    let mut stream = UnixStream::connect(socket).await.unwrap();
    let request = "PUT /v1/kv/k HTTP/1.1\r\nHost: app\r\nConnection: close\r\nContent-Length: 1\r\n\r\nv";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    tokio::time::timeout(SECONDS, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    let asked = control.kv.lock().unwrap().clone();
    assert_eq!(asked.len(), 3);
    assert!(asked.iter().all(|kv| kv.write == asked[0].write
        && kv.fence.is_some_and(|fence| fence.revision == 1)
        && kv.task == TaskId("t-1".into())));
    stop(&worker).await;
}

#[tokio::test]
async fn call_without_a_session_fails_after_the_session_timeout() {
    let uplink = no_uplink().with_session_wait(Duration::from_millis(50));
    let request = longshore_wire::kv::KvRequest::delete("k");
    let ask = longshore_wire::worker::TaskKv { task: TaskId("t-1".into()), fence: None, write: None, request };
    let failure = tokio::time::timeout(SECONDS, uplink.call(ask)).await.unwrap().unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::NotConnected, Outcome::NotDone));
}

#[tokio::test]
async fn wrong_secret_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let control = Fake::start(1, 1).await;
    let mut wrong = options(dir.path(), &[&control]);
    wrong.secret = Secret::from_bytes(b"not the secret at all").unwrap();
    let worker = Worker::start(wrong).await.unwrap();
    let session = worker.session();
    let reason = || session.borrow().as_ref().err().filter(|reason| reason.contains("credential 'worker'")).cloned();
    eventually("an error that names the credential", reason).await;
    stop(&worker).await;
}

#[tokio::test]
async fn worker_generates_a_new_secret_and_reconnects_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let control = Fake::start(1, 1).await;
    let worker = Worker::start(options(dir.path(), &[&control])).await.unwrap();
    attached(&worker, &control).await;
    let Verifier { salt, iterations, .. } = control.verifier.lock().unwrap().clone();
    let asked = encode(&NewSecret { secret: 2, salt, iterations });
    control.session().notify(class::NEW_SECRET, asked).await.unwrap();
    eventually("a session with the new secret", || (control.sessions.lock().unwrap().len() == 2).then_some(())).await;
    stop(&worker).await;
    drop(worker);

    // The configuration still has the old secret, which this control node no longer accepts.
    let worker = eventually_started(dir.path(), &control).await;
    attached(&worker, &control).await;
    stop(&worker).await;
}

#[tokio::test]
async fn worker_stays_with_cut_off_owner_until_a_new_owner_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let (owner, next) = (Fake::start(1, 4).await, Fake::start(2, 5).await);
    let not_yet = AttachReply::Wait { retry_after_ms: 1, reason: "no newer owner of this worker is known yet".into() };
    *next.attach.lock().unwrap() = [not_yet].into();
    let worker = Worker::start(options(dir.path(), &[&owner])).await.unwrap();
    attached(&worker, &owner).await;
    owner.cut_off(&[next.uri()]).await;
    eventually("an attach request to the other node", || next.attached.lock().unwrap().first().map(drop)).await;
    assert_eq!(next.attached.lock().unwrap()[0].epoch, Epoch(5), "the attach must require a newer owner");
    owner.order(4, Order::DropArchives { digests: Vec::new() }).await.unwrap();
    assert_eq!(owner.sessions.lock().unwrap().len(), 1, "the session with the owner must stay open");

    *next.attach.lock().unwrap() = [next.accepts(5)].into();
    attached(&worker, &next).await;
    tokio::time::timeout(SECONDS, owner.session().closed()).await.expect("the old session is closed");
    stop(&worker).await;
}
