//! Tests that admission is bounded in total, fair among addresses, and paced.

use super::*;
use futures_util::FutureExt as _;
use std::collections::VecDeque;
use std::net::Ipv4Addr;

/// Creates an admission controller with these limits on unauthenticated connections and concurrent handshakes.
fn admission_with(pending: usize, active: usize, active_per_address: usize) -> Admission {
    Admission::new(AdmissionLimits {
        max_pending: pending,
        max_active: active,
        max_active_per_address: active_per_address,
    })
}

/// Returns the IPv4 address `10.0.0.{number}`.
fn host(number: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number).into()
}

/// Moves the permit on to `stage` if it has just been activated. Returns whether it has.
fn start(permit: &mut AdmissionPermit, stage: Stage) -> bool {
    let is_activated = permit.activation.try_recv().is_ok();
    if is_activated {
        permit.advance(stage, 0);
    }
    is_activated
}

/// Starts as many of the permits as the limits allow, and returns how many.
fn start_all(permits: &mut [AdmissionPermit], stage: Stage) -> usize {
    std::iter::from_fn(|| permits.iter_mut().any(|permit| start(permit, stage)).then_some(())).count()
}

/// Returns whether the permit is active, and lets it open at once.
fn is_active(permit: &mut AdmissionPermit) -> bool {
    start(permit, Stage::Authenticating) || permit.stage > Stage::Waiting
}

/// Returns one connection from each of `count` addresses, under the default limits.
fn storm(count: u8) -> Vec<AdmissionPermit> {
    let admission = Admission::default();
    (0..count).map(|number| admission.try_admit(host(number)).unwrap()).collect()
}

#[tokio::test]
async fn one_address_cannot_use_all_capacity() {
    let admission = admission_with(100, 12, 4);
    let mut greedy: Vec<_> = (0..1000).filter_map(|_| admission.try_admit(host(1))).collect();
    assert_eq!(greedy.len(), 50, "one address gets half of the capacity");
    start_all(&mut greedy, Stage::Authenticating);
    let mut second: Vec<_> = (0..1000).filter_map(|_| admission.try_admit(host(2))).collect();
    assert_eq!(second.len(), 25);
    start_all(&mut second, Stage::Authenticating);
    assert!(admission.try_admit(host(3)).is_some(), "a new address is admitted");
    assert_eq!(admission.count(), (75, 8));
    drop((greedy, second));
    assert_eq!(admission.count(), (0, 0));
    assert!(admission.0.state().addresses.is_empty() && admission.0.state().ready_queue.is_empty());
}

#[tokio::test]
async fn a_new_address_does_not_wait_for_stalled_handshakes_of_others() {
    let admission = admission_with(1000, 16, 8);
    let mut stalled: Vec<_> = (0..60_u8).map(|number| admission.try_admit(host(number % 3)).unwrap()).collect();
    assert!(start_all(&mut stalled, Stage::Authenticating) >= 12, "each address gets as much as remains free");
    let mut newcomer = admission.try_admit(host(200)).unwrap();
    assert!(is_active(&mut newcomer));
}

#[tokio::test]
async fn no_capacity_is_idle_while_connections_wait() {
    let admission = admission_with(1000, 3, 2);
    let mut waiting: VecDeque<_> = (0..60_u8).map(|n| admission.try_admit(host(n % 5)).unwrap()).collect();
    for _ in 0..60 {
        start_all(waiting.make_contiguous(), Stage::Authenticating);
        assert_eq!(admission.count().1, 3.min(waiting.len()), "capacity is idle while connections wait");
        // Close connections from the middle of the queue, so that waiting ones are released too.
        let middle = waiting.len() / 2;
        drop(waiting.remove(middle));
    }
    assert_eq!(admission.count(), (0, 0));
}

#[tokio::test]
async fn the_newest_connection_of_an_address_is_served_first() {
    let admission = admission_with(10, 1, 1);
    let [first, mut older, mut newest] = [(); 3].map(|()| admission.try_admit(host(1)).unwrap());
    drop(first);
    assert!(is_active(&mut newest) && !is_active(&mut older));
}

#[tokio::test]
async fn the_newest_address_is_served_first() {
    let mut permits = storm(4);
    drop(permits.remove(0));
    assert!(start(&mut permits[2], Stage::Opening) && start(&mut permits[1], Stage::Opening));
}

/// Lets these hosts connect in order, completes their handshakes one at a time, and returns the order of those.
fn order_of_handshakes(admission: &Admission, hosts: &[u8]) -> Vec<u8> {
    let mut permits = Vec::from_iter(hosts.iter().map(|number| (*number, admission.try_admit(host(*number)).unwrap())));
    let complete_next = || {
        let index = permits.iter_mut().position(|(_, permit)| is_active(permit))?;
        Some(permits.remove(index).0)
    };
    std::iter::from_fn(complete_next).collect()
}

#[test]
fn a_shared_address_and_new_ones_take_turns() {
    let admission = admission_with(100, 1, 1);
    assert_eq!(order_of_handshakes(&admission, &[1, 2, 1, 1, 1, 1]), [1, 1, 2, 1, 1, 1]);
    assert_eq!(order_of_handshakes(&admission, &[1, 1, 1, 2, 3, 4, 5]), [1, 1, 5, 1, 4, 3, 2]);
}

#[test]
fn a_preferred_address_overtakes_newer_ones() {
    let admission = admission_with(100, 1, 1);
    admission.prefer(host(2));
    assert_eq!(order_of_handshakes(&admission, &[1, 2, 3, 4, 5]), [1, 2, 5, 4, 3]);
}

#[tokio::test]
async fn a_handshake_starts_only_after_the_work_of_earlier_ones() {
    let log = Arc::new(Mutex::new(String::new()));
    let mut connections = tokio::task::JoinSet::new();
    for mut permit in storm(3) {
        let log = Arc::clone(&log);
        connections.spawn(async move {
            permit.wait_until_active().await;
            permit.open(std::future::ready(Ok::<_, ()>(()))).await.unwrap();
            log.lock().unwrap().push_str("start ");
            let mut work = tokio::task::JoinSet::new();
            work.spawn(async move { log.lock().unwrap().push_str("work ") });
            work.join_all().await;
        });
    }
    connections.join_all().await;
    assert_eq!(*log.lock().unwrap(), "start work ".repeat(3));
}

#[tokio::test]
async fn only_a_prompt_success_earns_credit() {
    for (delay, result, admitted) in
        [(Duration::ZERO, Ok(()), 3), (Duration::ZERO, Err(()), 1), (PROMPT_OPENING * 2, Ok(()), 1)]
    {
        let mut permits = storm(100);
        assert_eq!(start_all(&mut permits, Stage::Opening), BASE_OPENING);
        let opening = Box::pin(tokio::time::sleep(delay).map(|()| result));
        assert_eq!(permits[0].open(opening).await, result);
        assert_eq!(start_all(&mut permits, Stage::Opening), admitted, "{delay:?} {result:?}");
    }
}

#[tokio::test]
async fn a_stalled_connection_gives_up_its_place() {
    let mut permits = storm(100);
    start_all(&mut permits, Stage::Opening);
    let (stalled, others) = permits.split_first_mut().unwrap();
    let next = others.iter_mut().rfind(|permit| permit.stage == Stage::Waiting).unwrap();
    tokio::select! {
        _ = stalled.open(std::future::pending::<Result<(), ()>>()) => unreachable!(),
        result = timeout(PROMPT_OPENING * 10, next.wait_until_active()) => result.unwrap(),
    }
}

#[tokio::test]
async fn a_pause_follows_each_handshake_but_no_closed_connection() {
    let admission = Admission::default();
    admission.set_pause(Duration::from_secs(3600));
    let admit = async |limit| {
        let mut permit = admission.try_admit(host(1)).unwrap();
        timeout(limit, permit.wait_until_active()).await.map(|()| permit)
    };
    let closed = admit(Duration::from_secs(5)).await.unwrap();
    drop(closed);
    let mut first = admit(Duration::from_secs(5)).await.unwrap();
    first.open(std::future::ready(Ok::<_, ()>(()))).await.unwrap();
    assert!(admit(Duration::from_millis(50)).await.is_err());
    admission.set_pause(Duration::from_millis(100));
    admit(Duration::from_secs(5)).await.unwrap();
}

#[tokio::test]
async fn a_waiting_connection_is_woken() {
    let admission = admission_with(10, 1, 1);
    let mut first = admission.try_admit(host(1)).unwrap();
    first.wait_until_active().await;
    let mut second = admission.try_admit(host(1)).unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(10), second.wait_until_active()).await.is_err());
    drop(first);
    tokio::time::timeout(Duration::from_secs(5), second.wait_until_active()).await.unwrap();
}

#[tokio::test]
async fn parking_a_connection_activates_the_next() {
    let admission = admission_with(10, 10, 1);
    let mut rejected = admission.try_admit(host(1)).unwrap();
    let mut next = admission.try_admit(host(1)).unwrap();
    assert!(is_active(&mut rejected) && !is_active(&mut next));
    rejected.park();
    assert!(is_active(&mut next));
    assert_eq!(admission.count(), (2, 1), "a parked connection still counts as pending");
    drop(rejected);
    drop(next);
    assert_eq!(admission.count(), (0, 0));
    assert!(admission.0.state().addresses.is_empty());
}

#[test]
fn an_ipv6_network_counts_as_one_address() {
    let network_for = |text: &str| network_of(text.parse().unwrap());
    assert_eq!(network_for("2001:db8::1"), network_for("2001:db8::ffff:1:2:3"));
    assert_ne!(network_for("2001:db8::1"), network_for("2001:db8:0:1::1"));
    assert_eq!(network_for("::ffff:10.0.0.1"), host(1));
    assert_ne!(network_for("10.0.0.1"), network_for("10.0.0.2"));
}
