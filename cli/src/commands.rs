//! The commands of the client. Most call the API of a control node and print the response.
//!
//! No command imports another. What they share is in [`crate::common`].

pub mod about;
pub mod app;
pub mod apply;
mod cluster;
mod context;
pub mod credential;
mod dashboard;
mod data;
pub(crate) mod events;
mod exec;
mod file;
pub mod flow;
mod forward;
mod kv;
mod login;
mod map;
mod node;
mod outcome;
mod queue;
mod request;
pub mod secret;
mod service;
mod shell;
pub mod snapshot;
mod status;
pub mod task;
mod token;
mod topic;
mod webhook;

pub(crate) use app::app;
pub(crate) use cluster::cluster;
pub(crate) use context::context;
pub(crate) use credential::credential;
pub(crate) use dashboard::dashboard;
pub(crate) use data::data;
pub(crate) use exec::exec;
pub(crate) use file::file;
pub(crate) use flow::flow;
pub(crate) use forward::forward;
pub(crate) use kv::kv;
pub(crate) use login::{login, logout};
pub(crate) use map::map;
pub(crate) use node::{drain_local, node};
pub(crate) use outcome::outcome;
pub(crate) use queue::queue;
pub(crate) use request::request;
pub(crate) use secret::secret;
pub(crate) use service::service;
pub(crate) use shell::shell;
pub(crate) use status::status;
pub(crate) use task::task;
pub(crate) use token::token;
pub(crate) use topic::topic;
pub(crate) use webhook::webhook;
