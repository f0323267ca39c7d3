//! The configuration of a node. It is merged from the defaults, the TOML file, `conf.d/*.toml` next to that file and
//! `LONGSHORE_…` environment variables, in that order, and then validated as a whole. A worker's [`Overlay`] overrides
//! them all.
//!
//! A later source overrides individual keys, and replaces a list entirely. In the environment, `node.name` is
//! `LONGSHORE_NODE__NAME`, with two underscores between section and key, and lists are comma-separated. Durations have
//! units (`"250ms"`, `"1m 30s"`). Relative paths are resolved against the main file's directory.
//!
//! This crate defines the keys and their valid values. It depends on no component: `src/` converts the values into each
//! component's options. It handles only the paths of secrets, and never prints the password in a proxy URL.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod check;
mod config;
mod error;
mod last_good;
mod listen;
mod load;
mod login;
mod overlay;
mod proxy;
mod values;

pub use check::check_name;
pub use config::{
    Api, ApiTls, Auth, Cluster, Config, Control, ControlOnStop, Dns, Limits, Node, Snapshots, Timers, Tls, Worker,
    WorkerOnStop,
};
pub use error::ConfigError;
pub use last_good::Files;
pub use listen::Listen;
pub use load::{load, load_ignoring_unknown, read_data_dir};
pub use login::{ClaimValue, Login, LoginRule, LoginScope};
pub use overlay::{Overlay, set_key};
pub use proxy::{Proxy, ProxyUrl};
