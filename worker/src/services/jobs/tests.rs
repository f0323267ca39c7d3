//! Tests of the job table and of answers in parts.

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

/// A service that writes two pieces of a part's size, and fails.
async fn write(output: Output) -> Result<(), Failure> {
    output.write(&[1; 5000]).await;
    Err(Failure::new(Code::NotFound, "the rest"))
}

#[tokio::test]
async fn an_answer_comes_in_parts_and_each_can_be_asked_for_again() {
    let jobs = jobs();
    let job = jobs.begin(id(1), LONG, write).unwrap();
    assert_eq!(job.part(0, PART).await, Part::More(vec![1; 4096]));
    assert_eq!(job.part(0, PART).await, Part::More(vec![1; 4096]), "the reply was lost");
    let repeat = jobs.begin(id(1), LONG, |_| async { panic!("carried out twice") }).unwrap();
    assert_eq!(repeat.part(1, PART).await, Part::More(vec![1; 904]));
    let failed = Part::Failed(Failure::new(Code::NotFound, "the rest"));
    assert_eq!(jobs.find(id(1), None).unwrap().part(2, PART).await, failed);
    assert_eq!(job.part(9, PART).await, Part::Forgotten);
}

#[tokio::test]
async fn a_job_ends_when_it_is_stopped_or_nobody_asks_for_it() {
    let jobs = jobs();
    let (alive, dropped) = tokio::sync::oneshot::channel::<()>();
    let work = |_: Output| async move {
        let _alive = alive;
        pending().await
    };
    let job = jobs.begin(id(1), LONG, work).unwrap();
    let is_lost = |after| job.interest().is_lost(Instant::now() + after);
    {
        let _waiting = Waiting::new(&job);
        // The session was lost, and the asker is back before the worker has noticed.
        assert!(timeout(Duration::from_millis(10), job.part(0, PART)).await.is_err());
        assert!(!is_lost(LONG), "somebody still waits");
    }
    assert!(!is_lost(AWAY / 2) && is_lost(AWAY));
    jobs.stop(id(1));
    assert!(dropped.await.is_err(), "the work is dropped");
}

#[tokio::test]
async fn never_asked_is_said_only_when_it_is_certain_and_then_it_stays_so() {
    let jobs = jobs();
    assert_eq!(jobs.find(id(1), Some(id(98))).err(), Some(Part::Forgotten), "another start of the worker");
    assert_eq!(jobs.find(id(1), Some(BOOT)).err(), Some(Part::NeverAsked));
    let late = jobs.begin(id(1), LONG, |_| async { panic!("carried out after all") }).err().unwrap();
    assert_eq!(late.code, Code::Conflict);
    jobs.stop(id(2));
    assert!(jobs.begin(id(2), LONG, |_| async { Ok(()) }).is_err(), "it was stopped before it came");
    for number in 0..=MAX_PAST as u128 {
        jobs.stop(id(1000 + number));
    }
    assert_eq!(jobs.find(id(3), Some(BOOT)).err(), Some(Part::Forgotten), "too many to remember");
}

#[tokio::test]
async fn there_is_room_for_new_jobs_when_old_answers_were_taken() {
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
