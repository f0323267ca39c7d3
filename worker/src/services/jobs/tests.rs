//! Tests of the job table and of multi-part responses.

use super::*;

const BOOT: RequestId = RequestId::from_u128(99);
const LONG: Duration = Duration::from_secs(3600);
const PART: u32 = 4096;

fn id(number: u128) -> RequestId {
    RequestId::from_u128(number)
}

fn jobs() -> Arc<Jobs> {
    Arc::new(Jobs::new(BOOT, Background::default()))
}

/// A handler that writes more than one part of output, and then fails.
async fn write(output: Output) -> Result<(), Failure> {
    output.write(&[1; 5000]).await;
    Err(Failure::new(Code::NotFound, "the rest"))
}

#[tokio::test]
async fn response_is_split_into_parts_that_can_be_retried() {
    let jobs = jobs();
    let job = jobs.begin(id(1), LONG, write).unwrap();
    assert_eq!(job.part(0, PART).await, Part::More(vec![1; 4096]));
    assert_eq!(job.part(0, PART).await, Part::More(vec![1; 4096]), "a retry must return the same part");
    let repeat = jobs.begin(id(1), LONG, |_| async { panic!("the job ran twice") }).unwrap();
    assert_eq!(repeat.part(1, PART).await, Part::More(vec![1; 904]));
    let failed = Part::Failed(Failure::new(Code::NotFound, "the rest"));
    assert_eq!(jobs.find(id(1), None).unwrap().part(2, PART).await, failed);
    assert_eq!(job.part(9, PART).await, Part::Forgotten);
}

#[tokio::test]
async fn job_ends_when_stopped_or_abandoned() {
    let jobs = jobs();
    let (alive, dropped) = tokio::sync::oneshot::channel::<()>();
    let work = |_: Output| async move {
        let _alive = alive;
        pending().await
    };
    let job = jobs.begin(id(1), LONG, work).unwrap();
    let is_lost = |after| job.interest().is_lost(Instant::now() + after);
    {
        let _stale_poll = Waiting::new(&job);
        // The session was lost, and the caller polls again before the worker has noticed.
        assert!(timeout(Duration::from_millis(10), job.part(0, PART)).await.is_err());
        assert!(!is_lost(LONG), "a poll is still in flight");
    }
    assert!(!is_lost(AWAY / 2) && is_lost(AWAY));
    jobs.stop(id(1));
    assert!(dropped.await.is_err(), "the handler must be dropped");
}

#[tokio::test]
async fn never_received_is_reported_only_when_certain_and_is_final() {
    let jobs = jobs();
    assert_eq!(
        jobs.find(id(1), Some(id(98))).err(),
        Some(Part::Forgotten),
        "the boot id is that of another worker process"
    );
    assert_eq!(jobs.find(id(1), Some(BOOT)).err(), Some(Part::NeverAsked));
    let late = jobs
        .begin(id(1), LONG, |_| async { panic!("the job ran after being reported as never received") })
        .err()
        .unwrap();
    assert_eq!(late.code, Code::Conflict);
    jobs.stop(id(2));
    assert!(jobs.begin(id(2), LONG, |_| async { Ok(()) }).is_err(), "the job was stopped before it arrived");
    for number in 0..=MAX_PAST as u128 {
        jobs.stop(id(1000 + number));
    }
    assert_eq!(jobs.find(id(3), Some(BOOT)).err(), Some(Part::Forgotten), "finished ids were evicted early");
}

#[tokio::test]
async fn full_table_evicts_only_jobs_whose_response_was_fetched() {
    let jobs = jobs();
    let first = jobs.begin(id(1), LONG, |_| async { Ok(()) }).unwrap();
    for number in 2..=MAX_JOBS as u128 {
        jobs.begin(id(number), LONG, |_| pending()).unwrap();
    }
    let refused = jobs.begin(id(0x1_0000), LONG, |_| async { Ok(()) }).err().unwrap();
    assert_eq!(refused.code, Code::Busy);
    assert_eq!(first.part(0, PART).await, Part::Last(vec![]));
    assert!(jobs.begin(id(0x1_0000), LONG, |_| async { Ok(()) }).is_ok());
}
