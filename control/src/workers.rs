//! The workers of this control node, and the way to all others.
//!
//! ```text
//! attach ─▶ decides who owns a worker that has come ─▶ proxy: its session, orders and reports (one actor per worker)
//! fanout ─▶ requests ─▶ route ─▶ the worker's session, here or at its owner
//! redirect, drain, successors: send workers to other control nodes
//! logs: merges the output of tasks
//! machines: what the workers say of their machines
//! ```
//!
//! Never accepts a connection: the sessions do. Never changes the ring: that is the leader's task.

mod attach;
mod drain;
mod fanout;
mod logs;
mod machines;
mod ownership;
mod proxy;
pub(crate) mod redirect;
mod requests;
mod route;
mod successors;

pub(crate) use attach::Attaching;
pub(crate) use drain::Drain;
pub(crate) use fanout::{Answer, Event, FanOut, Question};
pub(crate) use logs::{Follow, LogContent, LogItem, LogReader, LogSelection, Logs};
pub(crate) use machines::machines;
pub(crate) use ownership::follow;
pub(crate) use proxy::{Attached, Proxies, ProxyOptions, WorkerConnection};
pub(crate) use requests::WorkerRequests;
pub(crate) use route::{Hop, WorkerRouter};
pub(crate) use successors::Successors;
