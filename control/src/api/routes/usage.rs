//! `/v1/usage/tasks`: the CPU and memory usage of tasks, as their workers measure it now. Works without a quorum.

use crate::api::middleware::site::Site;
use crate::api::views::read::parse_selector;
use crate::api::views::tasks::{filter_by_instance_and_node, sorted};
use crate::api::views::usage::{describe, explain};
use crate::api::{Api, Routes};
use longshore_api::usage::{self, TaskUsage, UnansweredWorker, UsageOrder, UsageQuery, UsageReport};
use longshore_http::{Input, Problem};
use longshore_state::{State, Task};
use longshore_wire::usage::UsageSample;
use longshore_wire::{NodeId, TaskId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(usage::TASKS, measure)
}

async fn measure(api: Api, input: Input<0, UsageQuery>) -> Result<UsageReport, Problem> {
    let site: Site = input.extension();
    let query = input.query;
    let sort = sorter(query.sort.unwrap_or(UsageOrder::Cpu))?;
    let state = site.view(api.read_best_effort().await);
    let tasks = select(&state, &query)?;
    let mut report = UsageReport { total: tasks.len(), ..UsageReport::default() };
    if query.limit == Some(0) {
        return Ok(report);
    }
    let mut by_worker: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
    for task in &tasks {
        by_worker.entry(task.node).or_default().push(task.id.clone());
    }
    let replies = api.usage.collect(by_worker).await;
    for task in tasks {
        let sample = match &replies[&task.node] {
            Ok(reply) => reply.get(&task.id).cloned().unwrap_or_default(),
            Err(failure) => UsageSample { error: Some(explain(failure).1), ..UsageSample::default() },
        };
        report.tasks.push(describe(&api, &state, task, sample));
    }
    sort(&mut report.tasks);
    report.tasks.truncate(query.limit.map_or(usize::MAX, |limit| limit as usize));
    for (worker, reply) in replies {
        if let Err(failure) = reply {
            let (cause, detail) = explain(&failure);
            let node_name = state.nodes().node_name(worker);
            report.unanswered.push(UnansweredWorker { node: worker.to_string(), node_name, cause, detail });
        }
    }
    report.unanswered.sort_by(|a, b| a.node_name.cmp(&b.node_name));
    Ok(report)
}

/// Returns the tasks that the query selects, sorted by instance and worker.
fn select<'a>(state: &'a State, query: &UsageQuery) -> Result<Vec<&'a Task>, Problem> {
    if let Some(instance) = &query.instance {
        state.flows().instances().find(instance)?;
    }
    let mut tasks: Vec<&Task> =
        filter_by_instance_and_node(state, query.instance.clone(), query.node.clone())?.collect();
    if let Some(id) = &query.task {
        let wanted = state.flows().find_task(&state.nodes().resolve_task(id)?)?;
        tasks.retain(|task| task.id == wanted.id);
    }
    if let Some(text) = &query.selector {
        let selector = parse_selector(text)?;
        let nodes: BTreeSet<NodeId> = state.nodes().select(&selector).into_iter().map(|node| node.id).collect();
        if nodes.is_empty() {
            return Err(selector.no_match_error().into());
        }
        tasks.retain(|task| nodes.contains(&task.node));
    }
    Ok(sorted(state, tasks.into_iter()).collect())
}

/// Returns the stable sort that brings tasks from the order of their names into `order`.
fn sorter(order: UsageOrder) -> Result<fn(&mut [TaskUsage]), Problem> {
    match order {
        UsageOrder::Cpu => Ok(|tasks| tasks.sort_by(|a, b| b.cpu.unwrap_or(-1.0).total_cmp(&a.cpu.unwrap_or(-1.0)))),
        UsageOrder::Memory => Ok(|tasks| tasks.sort_by_key(|task| Reverse(task.memory_bytes))),
        UsageOrder::Restarts => Ok(|tasks| tasks.sort_by_key(|task| Reverse(task.restarts))),
        UsageOrder::Name => Ok(|_| {}),
        UsageOrder::Other => Err(Problem::invalid("sort: expected `cpu`, `memory`, `restarts` or `name`")),
    }
}
