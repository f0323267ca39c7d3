//! Types and an async client for the HTTP API of Longshore.
//!
//! Each module declares the routes of one resource as constants. [`Client::call`] takes a route and its path
//! parameters. The server's router and the [OpenAPI document](openapi) are built from the same constants. See
//! `examples/counter.rs` for a complete example.
//!
//! Later releases add fields and variants, so the types are `#[non_exhaustive]`. Create a request with `default()` and
//! set its fields.

#![warn(missing_docs)]

#[macro_use]
pub mod route;
#[macro_use]
mod enums;

pub mod admissions;
pub mod apps;
pub mod cluster;
pub mod credentials;
pub mod dashboard;
pub mod data;
pub mod data_transfer;
pub mod events;
pub mod files;
pub mod health;
pub mod instances;
pub mod kv;
pub mod leases;
#[doc(hidden)]
pub mod local;
pub mod login;
pub mod logs;
pub mod nodes;
pub mod openapi;
pub mod queue;
pub mod requests;
pub mod search;
pub mod secrets;
pub mod services;
pub mod snapshots;
pub mod socket;
pub mod status;
pub mod tasks;
pub mod tokens;
pub mod topics;
pub mod upgrades;
pub mod uploads;
pub mod usage;
pub mod watch;
pub mod webhooks;

mod client;
mod common;
mod consent;
mod error;

pub use bytes::Bytes;
pub use client::{Call, Client, Confirm, ConnectError, ConnectErrorKind, Event, RequestId, Response};
pub use common::{Consistency, Empty, ReadQuery, RunningVersion, Summary, header};
pub use consent::{Consent, Consents, Danger, Refusal};
pub use error::{Code, Error, ErrorKind, Outcome, Problem, ProblemReason};
pub use route::{Access, Events, Json, Lines, Raw, Route, Upload};

/// All routes, grouped by module.
const ROUTES_BY_MODULE: &[&[route::Spec]] = &[
    admissions::ROUTES,
    apps::ROUTES,
    uploads::ROUTES,
    cluster::ROUTES,
    credentials::ROUTES,
    dashboard::ROUTES,
    data::ROUTES,
    data_transfer::ROUTES,
    events::ROUTES,
    files::ROUTES,
    health::ROUTES,
    instances::ROUTES,
    kv::ROUTES,
    leases::ROUTES,
    local::ROUTES,
    login::ROUTES,
    logs::ROUTES,
    nodes::ROUTES,
    openapi::ROUTES,
    queue::ROUTES,
    requests::ROUTES,
    search::ROUTES,
    secrets::ROUTES,
    services::ROUTES,
    snapshots::ROUTES,
    socket::ROUTES,
    status::ROUTES,
    tasks::ROUTES,
    tokens::ROUTES,
    topics::ROUTES,
    upgrades::ROUTES,
    usage::ROUTES,
    watch::ROUTES,
    webhooks::ROUTES,
];

/// Returns every route of the API, the app socket and the worker's socket.
pub fn routes() -> impl Iterator<Item = &'static route::Spec> {
    ROUTES_BY_MODULE.iter().copied().flatten()
}

/// Whether a value is its type's default. Requests omit such values, because an older server rejects unknown fields.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
