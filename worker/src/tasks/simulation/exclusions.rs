//! The situations in which an invariant is not checked, each with its reason. This table may only shrink: a new failure
//! needs a change of the product. docs/internals/reliability.md lists the same situations for users.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exclusion {
    /// The cluster or the worker has had the level of the floor, at which no data is pinned by default.
    OlderRelease,
    /// A first download that makes progress may take hours on a thin line, and is not announced.
    FirstDownload,
    /// Each change begins a planned gap, so the time until an announcement starts again.
    NewChange,
    /// A new leader and a restored cluster start the timers of announcements again.
    NewLeader,
    /// A rollout that has found no running task cannot tell a version that exits with 0 from a job.
    ExitPassesAsJob,
    /// No rollout can tell a version that hangs after `min_ready` from one that works.
    HangsLater,
    /// A site that was failing before a rollout, and goes back by itself, does not stop that rollout.
    AlreadyFailing,
    /// A restore can lose a version, its pins, an adoption, a freeze, a reboot, or the rollout that asked for a local rollback.
    LostByRestore,
    /// A new task that lacks an input, or finds newer data, waits and says why. It has nothing to roll back.
    NothingToRollBack,
}
