//! `/v1/services`: lists and describes services, and connects API callers to them.

mod streams;

use crate::api::middleware::site::Site;
use crate::api::views::read::parse_selector;
use crate::api::views::services::{Report, WorkerFilter, collect_usage};
use crate::api::{Api, Routes};
use longshore_api::Json;
use longshore_api::services::{self as api, Service, ServiceDetails, ServiceListQuery, ServiceQuery};
use longshore_http::{Input, Problem, Reply, paginate};
use longshore_wire::service::full_name;
use longshore_wire::{Code, Failure};

/// The number of providers, and of users, that a description lists if the client sets no limit.
const DEFAULT_LIMIT: u32 = 50;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(api::LIST, list).add(api::SHOW, show).add(api::STREAMS, streams::open)
}

async fn list(api: Api, input: Input<0, ServiceListQuery>) -> Result<Reply<Json<Vec<Service>>>, Problem> {
    let site: Site = input.extension();
    let ServiceListQuery { selector, limit, after, consistency } = input.query;
    let state = api.read(consistency).await?;
    let selector = selector.map(|text| parse_selector(&text)).transpose()?;
    let usage = collect_usage(&api, &state).await;
    let filter = WorkerFilter { site, selector };
    let reports = state.service_names().into_iter().map(|name| Report::new(&state, name, &usage, &filter));
    let services = reports.filter(|report| filter.is_empty() || report.has_tasks()).map(|report| report.summary());
    paginate(services, (limit, after), |service| service.service.clone(), |service| service)
}

async fn show(api: Api, input: Input<2, ServiceQuery>) -> Result<ServiceDetails, Problem> {
    let site: Site = input.extension();
    let Input { path: [app, name], query: ServiceQuery { selector, limit, consistency }, .. } = input;
    if limit == Some(0) {
        return Err(Problem::invalid("limit: must be at least 1"));
    }
    let state = api.read(consistency).await?;
    let view = site.view(state.clone());
    let service = full_name(&app, &name);
    let has_tasks = !view.service_providers(&service).is_empty() || !view.service_users(&service).is_empty();
    let is_declared = site.selector().is_none() && state.service_rights(&service).is_some();
    if !has_tasks && !is_declared {
        return Err(not_found(&service).into());
    }
    let selector = selector.map(|text| parse_selector(&text)).transpose()?;
    let usage = collect_usage(&api, &state).await;
    let report = Report::new(&state, service, &usage, &WorkerFilter { site, selector });
    Ok(report.details(limit.unwrap_or(DEFAULT_LIMIT) as usize))
}

fn not_found(service: &str) -> Failure {
    Failure::new(Code::NotFound, format!("there is no service '{service}'; see `longshore service list`"))
}
