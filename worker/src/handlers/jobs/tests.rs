//! Tests of the job table and of multi-part responses.

use super::*;

/// The boot id of the worker process under test.
const BOOT: RequestId = RequestId::from_u128(99);
/// A job time limit that is long enough never to expire in a test.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum size of a response part that the tests request.
const PART_BYTES: u32 = 4096;

/// Builds a request id from an arbitrary integer, so that tests can tell their jobs apart.
fn id(number: u128) -> RequestId {
    RequestId::from_u128(number)
}

/// Creates an empty job table for a worker process whose boot id is `BOOT`.
fn new_jobs() -> Arc<Jobs> {
    Arc::new(Jobs::new(BOOT, Background::default()))
}

/// A handler that writes more than one part of output, and then fails.
async fn write_then_fail(output: JobOutput) -> Result<(), Failure> {
    output.write(&[1; 5000]).await;
    Err(Failure::new(Code::NotFound, "the rest"))
}

#[tokio::test]
async fn response_is_split_into_parts_that_can_be_retried() {
    let jobs = new_jobs();
    let job = jobs.start(id(1), LONG_TIMEOUT, write_then_fail).unwrap();
    assert_eq!(job.part(0, PART_BYTES).await, ResponsePart::More(vec![1; 4096]));
    assert_eq!(job.part(0, PART_BYTES).await, ResponsePart::More(vec![1; 4096]), "a retry must return the same part");
    let retry = jobs.start(id(1), LONG_TIMEOUT, |_| async { panic!("the job ran twice") }).unwrap();
    assert_eq!(retry.part(1, PART_BYTES).await, ResponsePart::More(vec![1; 904]));
    let failed = ResponsePart::Failed(Failure::new(Code::NotFound, "the rest"));
    assert_eq!(jobs.find(id(1), None).unwrap().part(2, PART_BYTES).await, failed);
    assert_eq!(job.part(9, PART_BYTES).await, ResponsePart::Forgotten);
}

#[tokio::test]
async fn job_ends_when_stopped_or_abandoned() {
    let jobs = new_jobs();
    let (alive, dropped) = tokio::sync::oneshot::channel::<()>();
    let work = |_: JobOutput| async move {
        let _alive = alive;
        pending().await
    };
    let job = jobs.start(id(1), LONG_TIMEOUT, work).unwrap();
    let is_abandoned = |after| job.caller().is_abandoned(Instant::now() + after);
    {
        let _stale_poll = PollGuard::new(&job);
        // The session was lost, and the caller polls again before the worker has noticed.
        assert!(timeout(Duration::from_millis(10), job.part(0, PART_BYTES)).await.is_err());
        assert!(!is_abandoned(LONG_TIMEOUT), "a poll is still in flight");
    }
    assert!(!is_abandoned(DEFAULT_RECONNECT_TIMEOUT / 2) && is_abandoned(DEFAULT_RECONNECT_TIMEOUT));
    jobs.stop(id(1));
    assert!(dropped.await.is_err(), "the handler must be dropped");
}

/// A job is reported as never received only if it certainly has not run, and it cannot start afterwards.
#[tokio::test]
async fn never_received_is_reported_only_when_certain_and_is_final() {
    let jobs = new_jobs();
    assert_eq!(
        jobs.find(id(1), Some(id(98))).err(),
        Some(ResponsePart::Forgotten),
        "the boot id is that of another worker process"
    );
    assert_eq!(jobs.find(id(1), Some(BOOT)).err(), Some(ResponsePart::NeverReceived));
    let late = jobs
        .start(id(1), LONG_TIMEOUT, |_| async { panic!("the job ran after being reported as never received") })
        .err()
        .unwrap();
    assert_eq!(late.code, Code::Conflict);
    jobs.stop(id(2));
    assert!(jobs.start(id(2), LONG_TIMEOUT, |_| async { Ok(()) }).is_err(), "the job was stopped before it arrived");
    for number in 0..=MAX_FINISHED_JOBS as u128 {
        jobs.stop(id(1000 + number));
    }
    assert_eq!(jobs.find(id(3), Some(BOOT)).err(), Some(ResponsePart::Forgotten), "finished ids were evicted early");
}

#[tokio::test]
async fn full_table_evicts_only_jobs_whose_response_was_fetched() {
    let jobs = new_jobs();
    let first = jobs.start(id(1), LONG_TIMEOUT, |_| async { Ok(()) }).unwrap();
    for number in 2..=MAX_JOBS as u128 {
        jobs.start(id(number), LONG_TIMEOUT, |_| pending()).unwrap();
    }
    let rejection = jobs.start(id(0x1_0000), LONG_TIMEOUT, |_| async { Ok(()) }).err().unwrap();
    assert_eq!(rejection.code, Code::Busy);
    assert_eq!(first.part(0, PART_BYTES).await, ResponsePart::Last(vec![]));
    assert!(jobs.start(id(0x1_0000), LONG_TIMEOUT, |_| async { Ok(()) }).is_ok());
}

#[tokio::test(start_paused = true)]
async fn finished_job_is_never_reported_as_not_received() {
    let jobs = new_jobs();
    let job = jobs.start(id(1), LONG_TIMEOUT, |_| async { Ok(()) }).unwrap();
    job.set_reconnect_timeout(MAX_RECONNECT_TIMEOUT);
    assert_eq!(job.part(0, PART_BYTES).await, ResponsePart::Last(vec![]));
    sleep(MAX_RECONNECT_TIMEOUT / 2).await;
    assert!(jobs.find(id(1), Some(BOOT)).is_ok(), "the reply may have been lost");
    sleep(2 * FINISHED_JOB_RETENTION).await;
    assert_eq!(jobs.find(id(2), Some(BOOT)).err(), Some(ResponsePart::NeverReceived));
    assert!(!jobs.table().finished.contains(&id(1)));
    assert_eq!(jobs.find(id(1), Some(BOOT)).err(), Some(ResponsePart::Forgotten));
}

#[tokio::test]
async fn only_a_request_for_the_next_part_passes_a_barrier() {
    let (effect, mut effects) = oneshot::channel();
    let work = |output: JobOutput| async move {
        output.write(b"ready").await;
        output.wait_for_next_poll().await?;
        effect.send(()).unwrap();
        Ok(())
    };
    let job = new_jobs().start(id(1), LONG_TIMEOUT, work).unwrap();
    for _ in 0..2 {
        assert_eq!(job.part(0, PART_BYTES).await, ResponsePart::More(b"ready".to_vec()));
    }
    assert_eq!(job.part(2, PART_BYTES).await, ResponsePart::Forgotten);
    tokio::task::yield_now().await;
    assert!(effects.try_recv().is_err());
    assert_eq!(job.part(1, PART_BYTES).await, ResponsePart::Last(Vec::new()));
    assert!(effects.try_recv().is_ok());
}
