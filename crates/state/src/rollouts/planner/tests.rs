//! Tests of the planner alone. Worker N is the member at index N.

use super::*;

/// Returns ready, waiting tasks at these sites.
fn waiting(sites: &[&'static str], batch: usize) -> Input<'static> {
    let member = |(number, site): (u128, &&'static str)| Member {
        worker: NodeId::from_u128(number),
        site: Some(site),
        stage: Stage::Waiting,
        position: Position::Eligible,
        availability: Availability::Ready,
        can_be_canary: true,
        was_tried: false,
    };
    Input {
        policy: Policy {
            batch,
            spares_sites: true,
            max_failures: 0,
            stops_early: true,
            needs_proof: true,
            canaries: None,
            is_catch_up: false,
        },
        tally: Tally::default(),
        members: (0..).zip(sites).map(member).collect(),
        leaving: Vec::new(),
        joining: Vec::new(),
        returning: Vec::new(),
        preflight: None,
        moves: Stage::Passed,
        halt: None,
    }
}

/// Returns a wave whose tasks have these stages, and one more task that waits.
fn in_wave(stages: &[Stage]) -> Input<'static> {
    let mut input = waiting(&["a", "b", "c"][..=stages.len()], 1);
    for (member, stage) in input.members.iter_mut().zip(stages) {
        member.stage = stage.clone();
        member.position = Position::InWave;
    }
    input
}

fn switch(workers: &[u128]) -> Next {
    Next::Wave(Wave { switch: workers.iter().copied().map(NodeId::from_u128).collect(), ..Wave::default() })
}

#[test]
fn wave_takes_sites_in_turn_and_leaves_each_a_task() {
    let mut input = waiting(&["a", "a", "a", "b", "b", "c"], 6);
    assert_eq!(plan(&input).next, switch(&[0, 3, 5, 1]));
    input.policy.canaries = Some(2);
    assert_eq!(plan(&input).next, switch(&[0, 3]));
    input.policy = Policy { canaries: None, spares_sites: false, ..input.policy };
    assert_eq!(plan(&input).next, switch(&[0, 3, 5, 1, 4, 2]));
}

#[test]
fn every_site_has_a_turn_before_any_has_its_second() {
    let mut input = waiting(&["a", "a", "b", "b", "c", "c"], 2);
    for worker in [0, 2] {
        (input.members[worker].stage, input.members[worker].position) = (Stage::Passed, Position::Counted);
    }
    assert_eq!(plan(&input).next, switch(&[4, 1]));
    input.members[3].was_tried = true;
    assert_eq!(plan(&input).next, switch(&[3, 4]));
}

#[test]
fn last_ready_task_waits_for_the_other_one_of_its_site() {
    let mut input = waiting(&["a", "a"], 2);
    input.members[1].availability = Availability::NotReady;
    assert_eq!(plan(&input).next, switch(&[1]));
    input.members[1].availability = Availability::Changing;
    input.members[1].stage = Stage::Skipped(Skip::Unaffected);
    assert_eq!(plan(&input).next, Next::Wait);
}

#[test]
fn lost_worker_fails_until_a_task_has_passed_and_then_takes_up_room() {
    let lost = |is_overdue| Stage::Skipped(Skip::Lost { is_overdue });
    assert_eq!(plan(&in_wave(&[lost(false)])).next, Next::Wait);
    assert_eq!(plan(&in_wave(&[lost(true)])).next, Next::Fail);
    let mut input = in_wave(&[lost(true), Stage::Passed]);
    assert_eq!(plan(&input).next, Next::Wait);
    assert!(waits_for_lost_workers(&input));
    input.policy.max_failures = 1;
    assert_eq!(plan(&input).next, switch(&[2]));
    input.policy = Policy { max_failures: 0, batch: 2, ..input.policy };
    assert_eq!(plan(&input).next, switch(&[2]));
}

#[test]
fn canaries_obey_the_batch_and_come_from_different_sites() {
    let mut input = waiting(&["a", "a", "b"], 1);
    input.policy.canaries = Some(2);
    assert_eq!(plan(&input).next, switch(&[0]));
    (input.members[0].position, input.members[0].stage) = (Position::Counted, Stage::Passed);
    assert_eq!(plan(&input).next, switch(&[2]));
}

#[test]
fn catch_up_fills_the_batch_until_too_many_tasks_have_failed() {
    let mut input = in_wave(&[Stage::Verifying]);
    input.policy.is_catch_up = true;
    assert_eq!(plan(&input).next, switch(&[]));
    input.policy.batch = 2;
    assert_eq!(plan(&input).next, switch(&[1]));
    input.members[0].stage = Stage::Failed("crashed".into());
    assert_eq!(plan(&input).next, switch(&[]));
    input.members[1].position = Position::Exempt;
    assert_eq!(plan(&input).next, switch(&[1]));
}

#[test]
fn tolerated_failure_stops_only_canaries_or_a_rollout_without_success() {
    let mut input = in_wave(&[Stage::Failed("crashed".into())]);
    input.policy.max_failures = 1;
    assert_eq!(plan(&input).next, switch(&[1]));
    input.policy.canaries = Some(2);
    assert_eq!(plan(&input).next, Next::Fail);
    input.policy.canaries = None;
    input.members.pop();
    assert_eq!(plan(&input).next, Next::Fail);
}

#[test]
fn move_that_has_lost_its_only_canary_awaits_promotion() {
    let mut input = waiting(&[], 1);
    input.policy.canaries = Some(1);
    assert_eq!(plan(&input).next, Next::Wait);
    input.joining.push(NodeId::from_u128(1));
    assert_eq!(plan(&input).next, Next::AwaitPromotion);
}

#[test]
fn last_ready_task_beside_a_broken_one_is_left_to_the_catch_up() {
    let mut input = waiting(&["a", "a"], 2);
    let broken = &mut input.members[1];
    (broken.availability, broken.position, broken.stage) =
        (Availability::NotReady, Position::Counted, Stage::Skipped(Skip::Unaffected));
    assert_eq!(plan(&input).next, Next::Wait);
    assert_eq!(closed_gates(&input), [(NodeId::from_u128(0), (Availability::NotReady, NodeId::from_u128(1)))]);
    input.tally.passed = 1;
    assert_eq!(plan(&input).next, Next::Complete);
    input.members[1].availability = Availability::Rebooting;
    assert_eq!(plan(&input).next, Next::Wait);
}

#[test]
fn revocation_waits_for_no_fault_and_no_rollout_for_an_offline_worker() {
    let mut input = waiting(&["a", "a"], 2);
    (input.members[1].availability, input.members[1].stage) = (Availability::Offline, Stage::Skipped(Skip::Offline));
    assert_eq!(plan(&input).next, switch(&[0]));
    input.members[1].availability = Availability::NotReady;
    input.policy.stops_early = false;
    assert_eq!(plan(&input).next, switch(&[0]));
}
