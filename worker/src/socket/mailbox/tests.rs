//! Tests which task gets a request, and what its caller is told.

use super::*;
use longshore_wire::{Digest, Outcome};

/// Builds a request to app `a`, addressed to the given task, or to any task if `None`.
fn request(task: Option<&str>) -> AppRequest {
    AppRequest {
        size: None,
        declared: false,
        app_removed: 0,
        app: "a".into(),
        version: 1,
        digest: Digest([0; 32]),
        runtime: "exec".into(),
        name: "state".into(),
        entry: Vec::new(),
        slots: None,
        flow: None,
        task: task.map(|task| TaskId(task.into())),
        partition: None,
        body: Vec::new(),
    }
}

fn spec(flow: &str, partitions: &[u32]) -> TaskSpec {
    let partitions = partitions.iter().map(|number| (*number, 1)).collect();
    TaskSpec {
        app: "a".into(),
        flow: flow.into(),
        partitions,
        ..TaskSpec::empty(TaskId("a-1".into()), Digest([0; 32]))
    }
}

fn set_intake(registration: &MailboxRegistration, spec: &TaskSpec, intake: IntakeState) {
    registration.set_intake(spec, &spec.partitions, intake);
}

/// Registers a task of the flow `main` that is ready to receive requests.
fn register_ready(mailbox: &Mailbox, task: &str) -> MailboxRegistration {
    let registration = mailbox.register(&TaskId(task.into()));
    set_intake(&registration, &TaskSpec { app: task[..1].into(), ..spec("main", &[]) }, IntakeState::Ready);
    registration
}

/// Sends a request, and returns the first chunk of its reply.
async fn ask(mailbox: &Mailbox, request: AppRequest, limit: Duration) -> Result<Bytes, Failure> {
    let body = RequestBody { first: "request body".into(), rest: None };
    Ok(mailbox.send_request(&Arc::new(request), body, limit).await?.next_chunk().await?.unwrap())
}

/// Returns whether the task may reply to that request.
fn reply(mailbox: &Mailbox, id: RequestId, task: &TaskId, text: &'static str) -> bool {
    mailbox.with_request(id, task, |it| it.reply.take().unwrap().try_send(Ok(Some(text.into()))).unwrap()).is_some()
}

async fn gets_nothing(mailbox: &Mailbox, task: &TaskId) -> bool {
    timeout(Duration::from_millis(20), mailbox.next_request(task)).await.is_err()
}

#[tokio::test]
async fn request_reaches_only_the_addressed_task_and_only_it_can_reply() {
    let mailbox = Mailbox::new(Arc::default());
    let [one, two, _other] = ["a-1", "a-2", "b-1"].map(|task| register_ready(&mailbox, task));
    let task_side = async {
        assert!(gets_nothing(&mailbox, &one.task).await);
        let (id, _, body) = mailbox.next_request(&two.task).await.unwrap();
        assert_eq!(body.first, "request body");
        assert!(!reply(&mailbox, id, &one.task, "") && reply(&mailbox, id, &two.task, "reply"));
    };
    let (reply, ()) = tokio::join!(ask(&mailbox, request(Some("a-2")), LONG_POLL_TIMEOUT), task_side);
    assert_eq!(reply.unwrap(), "reply");
}

#[tokio::test]
async fn request_reaches_only_a_task_of_its_flow_that_holds_its_partition() {
    let mailbox = Mailbox::new(Arc::default());
    let task = register_ready(&mailbox, "a-1");
    let receiver = register_ready(&mailbox, "a-2");
    set_intake(&receiver, &spec("gate", &[3]), IntakeState::Ready);
    let task_side = async {
        for other in [spec("main", &[3]), spec("gate", &[4])] {
            set_intake(&task, &other, IntakeState::Ready);
            assert!(gets_nothing(&mailbox, &task.task).await);
        }
        let (id, ..) = mailbox.next_request(&receiver.task).await.unwrap();
        reply(&mailbox, id, &receiver.task, "mine");
    };
    let request = AppRequest { flow: Some("gate".into()), partition: Some(3), ..request(None) };
    assert_eq!(tokio::join!(ask(&mailbox, request, LONG_POLL_TIMEOUT), task_side).0.unwrap(), "mine");
}

#[tokio::test]
async fn request_waits_for_the_next_run_and_fails_if_it_exits_without_replying() {
    let mailbox = Mailbox::new(Arc::default());
    let registration = register_ready(&mailbox, "a-1");
    let task_side = async {
        let (id, ..) = mailbox.next_request(&registration.task).await.unwrap();
        set_intake(&registration, &spec("main", &[]), IntakeState::Deferred);
        assert!(mailbox.next_request(&registration.task).await.is_none() && !registration.is_drained());
        reply(&mailbox, id, &registration.task, "old");
        while !registration.is_drained() {
            tokio::task::yield_now().await;
        }
        registration.fail_in_flight();
        set_intake(&registration, &spec("main", &[]), IntakeState::Starting);
        mailbox.next_request(&registration.task).await.unwrap();
        registration.fail_in_flight();
    };
    let (first, second, ()) = tokio::join!(
        ask(&mailbox, request(None), LONG_POLL_TIMEOUT),
        ask(&mailbox, request(None), LONG_POLL_TIMEOUT),
        task_side
    );
    assert_eq!(first.unwrap(), "old");
    assert_eq!(second.unwrap_err().outcome, Outcome::Unknown);
    assert!(mailbox.state().requests.is_empty());
}

#[tokio::test]
async fn undispatched_request_is_reported_as_not_done() {
    let mailbox = Mailbox::new(Arc::default());
    let failure = async |limit| ask(&mailbox, request(None), limit).await.map_err(|error| (error.code, error.outcome));
    assert_eq!(failure(LONG_POLL_TIMEOUT).await, Err((Code::NotFound, Outcome::NotDone)));
    let registration = register_ready(&mailbox, "a-1");
    mailbox.state().tasks.get_mut(&registration.task).unwrap().intake_changed_at -= FIRST_POLL_TIMEOUT;
    assert_eq!(failure(LONG_POLL_TIMEOUT).await, Err((Code::NotFound, Outcome::NotDone)));
    set_intake(&registration, &spec("main", &[]), IntakeState::Deferred);
    assert_eq!(failure(TIMEOUT_MARGIN).await, Err((Code::Timeout, Outcome::NotDone)));
}
