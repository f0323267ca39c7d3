//! The acceptance tests of the control group, one for each thing that it must be able to do: `a1_…`, `a2_…` and so on.
//! They see the built program from outside only: status, keys, events, signals.
//!
//! In the ordinary suite counts are small, and times are a multiple of what is asked for, since other tests share the
//! processors. `LONGSHORE_FULL=1` runs the full counts against the times themselves, `LONGSHORE_FULL=slow` with the
//! ordinary times, where other work shares the processors; docs/reliability.md holds what came of it.

mod churn;
mod failover;
mod forwarding;
mod joining;
mod memory;
mod parting;
mod pauses;
mod snapshots;
mod strangers;
mod streams;
mod voters;
