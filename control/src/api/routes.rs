//! The handlers, one module for each resource. No route imports another: what they share is in `views`.

mod admissions;
mod apps;
mod cluster;
mod containers;
mod credentials;
pub(super) mod dashboard;
mod events;
mod health;
mod instances;
mod leases;
mod login;
mod logs;
pub(super) mod metrics;
mod nodes;
mod requests;
mod search;
mod secret_key;
mod secrets;
mod services;
mod shell;
mod snapshot;
mod status;
mod streams;
mod tasks;
mod tokens;
mod topics;
mod usage;
pub(super) mod watch;
mod webhooks;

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
        .with(containers::routes)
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
