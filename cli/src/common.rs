//! What several commands share, so that no command imports another.

pub(crate) mod apps;
pub(crate) mod arguments;
pub(crate) mod delivery;
pub(crate) mod failover;
pub(crate) mod failures;
pub(crate) mod fleet;
pub(crate) mod floor;
pub(crate) mod follow;
pub mod instance;
pub(crate) mod map;
pub(crate) mod nodes;
pub(crate) mod options;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod queue;
pub(crate) mod reconnect;
pub(crate) mod remote;
pub(crate) mod services;
pub(crate) mod shell;
pub(crate) mod sites;
pub(crate) mod source;
pub(crate) mod streams;
pub mod task;
pub(crate) mod upgrade;
pub(crate) mod wait;
pub mod warnings;

pub use remote::Remote;
pub(crate) use remote::advise_local;
