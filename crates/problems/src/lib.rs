//! The only judge of whether something works. `status`, alerts, the dashboard, reboots and waiting commands all read it.
//!
//! ```text
//! Inputs ──checks──▶ findings ─┬─ summary ─────▶ the problems that `status` lists
//!                              ├─ Monitor ─────▶ the commands that announce them as events
//!                              └─ maintenance ─▶ whether a machine has recovered
//! ```
//!
//! Nothing here performs IO or reads a clock, so the simulation runs the same code. The checks see all sites, because
//! a site's problem may have its cause elsewhere. Callers decide who sees what, by each finding's [`Scope`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod blockage;
mod checks;
mod convergence;
mod finding;
pub mod maintenance;
mod monitor;
mod scan;
pub mod summary;

pub use checks::{disconnect_reason, run_checks};
pub use convergence::convergence;
pub use finding::{Finding, Occurrence, Scope};
pub use monitor::Monitor;
pub use scan::{Inputs, Scan};
