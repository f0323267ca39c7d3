//! The handlers, one module for each resource.

pub(super) mod admissions;
pub(super) mod apps;
pub(super) mod cluster;
pub(super) mod containers;
pub(super) mod credentials;
pub(super) mod dashboard;
pub(super) mod events;
pub(super) mod health;
pub(super) mod instances;
pub(super) mod leases;
pub(super) mod login;
pub(super) mod logs;
pub(super) mod metrics;
pub(super) mod nodes;
pub(super) mod requests;
pub(super) mod search;
pub(super) mod secret_key;
pub(super) mod secrets;
pub(super) mod services;
pub(super) mod shell;
pub(super) mod snapshot;
pub(super) mod status;
pub(super) mod streams;
pub(super) mod tasks;
pub(super) mod tokens;
pub(super) mod topics;
pub(super) mod usage;
pub(super) mod watch;
pub(super) mod webhooks;

use super::{Context, Routes};
use std::sync::Arc;

/// Builds the table of all routes.
pub(super) fn all(context: &Arc<Context>) -> Routes {
    Routes::new(Arc::clone(context))
        .with_openapi()
        .merge(longshore_http::kv::routes(context.kv.clone()))
        .with(admissions::routes)
        .with(apps::routes)
        .with(cluster::routes)
        .with(credentials::routes)
        .with(dashboard::routes)
        .with(events::routes)
        .with(health::routes)
        .with(instances::routes)
        .with(leases::routes)
        .with(login::routes)
        .with(logs::routes)
        .with(metrics::routes)
        .with(nodes::routes)
        .with(requests::routes)
        .with(search::routes)
        .with(secrets::routes)
        .with(secret_key::routes)
        .with(services::routes)
        .with(snapshot::routes)
        .with(status::routes)
        .with(streams::routes)
        .with(shell::routes)
        .with(tasks::routes)
        .with(tokens::routes)
        .with(topics::routes)
        .merge(longshore_http::topics::routes(context.topics.clone(), context.lifecycle.stop_token().clone()))
        .with(usage::routes)
        .with(watch::routes)
        .with(webhooks::routes)
}
