//! The configuration of a node: defaults, then the TOML file, then `conf.d/*.toml` beside it, then `LONGSHORE_…`
//! environment variables; validated as a whole.
//!
//! A later source replaces single keys of an earlier one; a list is replaced whole. `node.name` is `LONGSHORE_NODE__NAME` in
//! the environment, with two underscores between section and key; lists have commas there. Durations have units (`"250ms"`,
//! `"1m 30s"`). Relative paths are relative to the main file's directory.
//!
//! Owns the keys and their valid values. Knows no component: `src/` turns the values into each component's options. Never
//! reads a secret, only its path, and never prints the password in a proxy's URL.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod check;
mod config;
mod error;
mod listen;
mod load;
mod proxy;
mod values;

pub use config::{
    Api, ApiTls, Auth, Cluster, Config, Control, Dns, Limits, Node, OnStop, Parting, Snapshots, Timers, Tls, Worker,
};
pub use error::ConfigError;
pub use listen::Listen;
pub use load::{data_dir, load, load_known};
pub use proxy::{Proxy, ProxyUrl};
