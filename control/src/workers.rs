//! Manages the workers that this control node owns, and routes requests to all other workers.
//!
//! ```text
//! attach ─▶ determines a connecting worker's owner ─▶ proxy: its session, commands and reports (one actor per worker)
//! fanout ─▶ requests ─▶ route ─▶ the worker's session, on this node or on its owner
//! map ─▶ route: hands a caller's jobs to the workers that have free slots
//! redirect, drain, successors: direct workers to other control nodes
//! certificates: makes workers test a new certificate
//! logs: merges the output of tasks
//! usage: asks workers for the CPU and memory usage of tasks
//! service_catalog: the index of services, from which proxies compute the directories of their workers
//! machines: collects the machine summaries that workers report
//! ```
//!
//! This module never accepts a connection (`sessions` does), and never changes the ring (`leader` does).

mod attach;
mod certificates;
mod drain;
mod fanout;
mod logs;
mod machines;
mod map;
mod ownership;
mod proxy;
pub(crate) mod redirect;
mod requests;
mod route;
mod service_catalog;
mod successors;
mod usage;

pub(crate) use attach::Attacher;
pub(crate) use certificates::CertificateAnnouncer;
pub(crate) use drain::WorkerHandover;
pub(crate) use fanout::{FanOut, FanOutRequest, ResponseEvent, WorkerResponse, record_app_request};
pub(crate) use logs::{Follow, LogContent, LogItem, LogReader, LogSelection, Logs};
pub(crate) use machines::collect_machines;
pub(crate) use map::{Map, MapRequest, app_request};
pub(crate) use ownership::wake_proxies_on_change;
pub(crate) use proxy::{AttachedSession, Proxies, ProxyOptions, WorkerConnection};
pub(crate) use requests::{WorkerRequest, WorkerRequests};
pub(crate) use route::{Hop, Route, WorkerRouter};
pub(crate) use service_catalog::{CatalogSnapshot, ServiceCatalog};
pub(crate) use successors::Successors;
pub(crate) use usage::UsageCollector;
