//! Copies of requests reach the log in any order and number while outcomes are being evicted. No write may be applied
//! twice, and no applied write may be reported as not done.
#![allow(clippy::unwrap_used, reason = "test helpers")]

use longshore_state::{Command, Proposal, State};
use longshore_wire::kv::KvRequest;
use longshore_wire::{ClusterId, Outcome, RequestId};
use proptest::collection::vec;
use proptest::prelude::*;

/// How many request outcomes the test cluster caches for deduplicating retries.
const DEDUP_CAPACITY: u32 = 8;

/// Builds a proposal with the request id `request`. `since` is a log index from before its first attempt.
fn proposal(request: u64, since: u64, command: Command) -> Proposal {
    Proposal { request_id: RequestId::from_u128(request.into()), since, now_ms: 0, command }
}

/// A new cluster that remembers only `DEDUP_CAPACITY` outcomes.
fn bootstrapped() -> State {
    let mut state = State::default();
    let init = Command::InitCluster { cluster_id: ClusterId::default(), name: "test".to_owned(), verifiers: vec![] };
    let set_capacity = Command::SetDedupCapacity { outcomes: DEDUP_CAPACITY };
    for outcome in state.apply(1, &[proposal(1, 0, init), proposal(2, 0, set_capacity)]) {
        outcome.unwrap();
    }
    state
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// Each step sends a new request, or applies a copy of an earlier one. `lag` is how stale the sender's log index
    /// is.
    #[test]
    fn write_is_applied_at_most_once_despite_retries(steps in vec((0..3_u8, any::<u16>(), 0..4_u64), 0..200)) {
        let mut state = bootstrapped();
        let mut sent: Vec<Proposal> = Vec::new();
        let mut outcomes = Vec::new();
        for (kind, choice, lag) in steps {
            if kind == 0 || sent.is_empty() {
                let number = sent.len() as u64 + 3;
                let put = Command::Kv(KvRequest::put(number.to_string(), []));
                sent.push(proposal(number, state.applied().saturating_sub(lag), put));
            }
            let copy = &sent[usize::from(choice) % sent.len()];
            let outcome = state.apply(state.applied() + 1, std::slice::from_ref(copy)).remove(0);
            outcomes.push((copy.request_id.as_u128().to_string(), outcome));
        }
        for (key, outcome) in outcomes {
            let entry = state.kv_get(&key);
            prop_assert!(entry.as_ref().is_none_or(|entry| entry.revision == entry.created_revision), "{key} was written twice");
            match outcome {
                Ok(_) => prop_assert!(entry.is_some()),
                Err(failure) => prop_assert_eq!(failure.outcome, Outcome::Unknown),
            }
        }
    }
}
