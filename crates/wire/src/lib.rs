//! The types that are sent over the network or stored on disk: ids, messages, frames and feature levels.
//!
//! Both sides of every protocol share these types and their encoding. The crate performs no I/O, reads no clock, and
//! generates no random numbers.

pub mod adoption;
pub mod app;
pub mod checkpoint;
pub mod class;
pub mod client;
pub mod codec;
pub mod condition;
pub mod credential;
pub mod data;
pub mod data_transfer;
pub mod delivery;
pub mod deployment;
pub mod diagnostics;
pub mod drain;
pub mod events;
pub mod failure;
pub mod file;
pub mod frame;
pub mod handshake;
pub mod health;
pub mod heartbeat;
pub mod ids;
pub mod image;
pub mod info;
pub mod job;
pub mod json;
pub mod kv;
pub mod labels;
pub mod lease;
pub mod level;
pub mod log;
pub mod maintenance;
pub mod map;
pub mod note;
pub mod outbox;
pub mod peer;
pub mod replay;
pub mod resources;
pub mod rights;
pub mod runtime;
pub mod schedule;
pub mod secret;
pub mod service;
pub mod settings;
pub mod shell;
pub mod site_dir;
pub mod task;
pub mod time;
pub mod topic;
pub mod upgrade;
pub mod uri;
pub mod usage;
pub mod verdict;
pub mod version;
pub mod worker;

pub use codec::{DecodeError, decode, decode_all, decode_exact, encode, encode_into};
pub use failure::{Code, Failure, Outcome};
pub use ids::{ClusterId, Digest, Epoch, Generation, NodeId, RequestId, SLOTS, ShortId, Slot, TaskId};
pub use labels::Labels;
pub use note::{StatusMessage, shell_word, shorten};
pub use runtime::Runtime;
pub use uri::{ClusterUri, Endpoint, Transport};

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A node's role in the cluster. Each credential is valid for one role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A member of the Raft group.
    Control,
    /// A node that runs tasks, and is managed by one control node (its owner).
    Worker,
    /// An operator's tool that uses the session protocol.
    Client,
    /// A machine with a join token. It may only request a worker credential.
    Joiner,
}

impl Role {
    /// The role's name as written in configuration files and on the wire.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Worker => "worker",
            Self::Client => "client",
            Self::Joiner => "joiner",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "control" => Ok(Self::Control),
            "worker" => Ok(Self::Worker),
            "client" => Ok(Self::Client),
            other => Err(format!("'{other}' is not a role; expected control, worker or client")),
        }
    }
}
