//! Runs the tasks that the worker's owner has assigned to it. Each of these layers imports only those below it:
//!
//! | layer | job |
//! |---|---|
//! | [`supervisor`] | the event loop that drives all tasks, and the requests about them |
//! | [`machine`] | decides when a task runs, and says why it does not. It is pure |
//! | [`setup`] | turns a specification into the plan of a run |
//! | [`data`] | the apps' data directories |
//! | [`guard`] | the process that is the parent of a run, and its helpers |
//! | [`runtimes`] | runs a plan as an executable, a container or a Compose project |
//! | [`archives`] | the cache of unpacked apps |
//! | [`logs`] | writes and reads a task's log |
//! | [`process`] | processes, cgroups and mounts |

pub(crate) mod archives;
mod data;
mod guard;
mod logs;
mod machine;
mod process;
mod runtimes;
mod setup;
mod supervisor;

pub(crate) use data::{DataStore, transfer_failure};
pub use guard::run_guard;
pub(crate) use guard::{ExecGuard, ExecPlan, Pipes, RequestLauncher};
pub(crate) use process::cgroup::Cgroup;
pub(crate) use process::inherited_env;
pub(crate) use process::lifecycle::MAX_SHUTDOWN_GRACE;
pub(crate) use process::systemd::TasksUnit;
pub(crate) use runtimes::Runtimes;
pub use runtimes::compose::Exported;
pub use runtimes::compose_obstacles;
pub(crate) use runtimes::offer::Offer;
pub(crate) use setup::Context;
pub use supervisor::Export;
pub(crate) use supervisor::{ActiveLauncher, RequiredLeases, Supervisor, TaskSummary, shell};

#[cfg(test)]
mod simulation;
