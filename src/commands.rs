//! Commands that ask the API of a control node, and print its answer.

pub(crate) mod app;
pub(crate) mod apply;
mod cluster;
mod credential;
pub(crate) mod events;
mod file;
mod fleet;
pub(crate) mod flow;
mod forward;
mod kv;
mod node;
mod outcome;
mod reconnect;
mod remote;
pub(crate) mod secret;
pub(crate) mod task;
mod token;
mod topic;
mod webhook;

pub(crate) use app::app;
pub(crate) use cluster::cluster;
pub(crate) use credential::credential;
pub(crate) use file::file;
pub(crate) use fleet::{data, exec, request};
pub(crate) use flow::flow;
pub(crate) use forward::forward;
pub(crate) use kv::kv;
pub(crate) use node::{drain_here, node};
pub(crate) use outcome::outcome;
pub(crate) use remote::Remote;
use remote::advise_local;
pub(crate) use secret::secret;
pub(crate) use task::task;
pub(crate) use token::token;
pub(crate) use topic::topic;
pub(crate) use webhook::webhook;
