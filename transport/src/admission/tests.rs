//! Tests that admission is bounded in total and fair among addresses.

use super::*;
use std::collections::VecDeque;
use std::net::Ipv4Addr;

fn limits(pending: usize, active: usize, active_per_address: usize) -> Admission {
    Admission::new(AdmissionLimits { pending, active, active_per_address })
}

fn host(number: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number).into()
}

fn is_on(ticket: &mut Ticket) -> bool {
    if ticket.turn.as_mut().is_some_and(|turn| turn.try_recv().is_ok()) {
        ticket.turn = None;
    }
    ticket.turn.is_none()
}

#[tokio::test]
async fn one_address_cannot_use_all_capacity() {
    let admission = limits(100, 10, 4);
    let hog: Vec<_> = (0..1000).filter_map(|_| admission.enter(host(1))).collect();
    assert_eq!(hog.len(), 50, "one address gets half of the capacity");
    let second: Vec<_> = (0..1000).filter_map(|_| admission.enter(host(2))).collect();
    assert_eq!(second.len(), 25);
    assert!(admission.enter(host(3)).is_some(), "a new address is admitted");
    assert_eq!(admission.count(), (75, 8));
    drop((hog, second));
    assert_eq!(admission.count(), (0, 0));
    assert!(admission.0.state().addresses.is_empty() && admission.0.state().turns.is_empty());
}

#[tokio::test]
async fn a_new_address_is_served_first() {
    let admission = limits(1000, 4, 4);
    let hosts = [1, 1, 1, 2, 1, 1, 1, 2, 2, 2];
    let mut crowd: Vec<_> = hosts.into_iter().map(|number| admission.enter(host(number)).unwrap()).collect();
    assert_eq!(crowd.iter_mut().filter_map(|ticket| is_on(ticket).then_some(())).count(), 4);
    let mut newcomer = admission.enter(host(200)).unwrap();
    assert!(!is_on(&mut newcomer));
    let active_index = crowd.iter_mut().position(is_on).unwrap();
    drop(crowd.remove(active_index));
    assert!(is_on(&mut newcomer), "the new address is activated first");
}

#[tokio::test]
async fn no_capacity_is_idle_while_connections_wait() {
    let admission = limits(1000, 3, 2);
    let mut waiting: VecDeque<_> = (0..60_u8).map(|n| admission.enter(host(n % 5)).unwrap()).collect();
    for _ in 0..60 {
        assert_eq!(admission.count().1, 3.min(waiting.len()), "capacity is idle while connections wait");
        // Close connections from the middle of the queue, so that waiting ones are released too.
        let middle = waiting.len() / 2;
        drop(waiting.remove(middle));
    }
    assert_eq!(admission.count(), (0, 0));
}

#[tokio::test]
async fn the_newest_connection_of_an_address_is_served_first() {
    let admission = limits(10, 1, 1);
    let [first, mut older, mut newest] = [(); 3].map(|()| admission.enter(host(1)).unwrap());
    drop(first);
    assert!(is_on(&mut newest) && !is_on(&mut older));
}

#[tokio::test]
async fn a_waiting_connection_is_woken() {
    let admission = limits(10, 1, 1);
    let mut first = admission.enter(host(1)).unwrap();
    first.turn().await;
    let mut second = admission.enter(host(1)).unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(10), second.turn()).await.is_err());
    drop(first);
    tokio::time::timeout(Duration::from_secs(5), second.turn()).await.unwrap();
}

#[tokio::test]
async fn parking_a_connection_activates_the_next() {
    let admission = limits(10, 10, 1);
    let mut refused = admission.enter(host(1)).unwrap();
    let mut next = admission.enter(host(1)).unwrap();
    assert!(is_on(&mut refused) && !is_on(&mut next));
    refused.rest();
    assert!(is_on(&mut next));
    assert_eq!(admission.count(), (2, 1), "a parked connection still counts as pending");
    drop(refused);
    drop(next);
    assert_eq!(admission.count(), (0, 0));
    assert!(admission.0.state().addresses.is_empty());
}

#[test]
fn an_ipv6_network_counts_as_one_address() {
    let of = |text: &str| network(text.parse().unwrap());
    assert_eq!(of("2001:db8::1"), of("2001:db8::ffff:1:2:3"));
    assert_ne!(of("2001:db8::1"), of("2001:db8:0:1::1"));
    assert_eq!(of("::ffff:10.0.0.1"), host(1));
    assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
}
