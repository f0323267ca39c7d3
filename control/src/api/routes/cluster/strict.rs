//! `/v1/cluster/strict`: the mode in which workers cannot choose their names and labels.

use crate::api::Api;
use crate::api::views::changes;
use crate::consensus::audit::mark_audited;
use longshore_api::Consistency;
use longshore_api::cluster::{AdoptedWorker, SetStrict, StrictMode};
use longshore_http::{Input, Problem};
use longshore_state::{Command, Node, Selector, State, list_names};
use longshore_wire::{Code, Failure, Labels};

pub(super) async fn show(api: Api, _: Input<0>) -> Result<StrictMode, Problem> {
    Ok(describe(&*api.read_best_effort().await))
}

pub(super) async fn set(api: Api, input: Input<0, (), SetStrict>) -> Result<StrictMode, Problem> {
    let SetStrict { strict, dry_run } = input.body;
    let before = api.read(Consistency::Linearizable).await?;
    let is_change = strict != before.nodes().is_strict();
    if is_change && strict {
        check_adoption(&before)?;
    }
    let adopted = if is_change && strict { adopted_workers(&before) } else { Vec::new() };
    if is_change && !dry_run {
        api.group.propose_one(Command::SetStrict { strict }).await?;
        api.read_after_write().await;
    } else {
        mark_audited();
    }
    Ok(StrictMode { strict, dry_run, adopted, ..describe(&before) })
}

fn describe(state: &State) -> StrictMode {
    let shared = state.nodes().workers().filter(|worker| state.auth().has_shared_credential(worker));
    let shared_credential = changes::sorted_names(state, shared.map(|worker| worker.id));
    StrictMode { strict: state.nodes().is_strict(), shared_credential, ..StrictMode::default() }
}

/// Checks that strict mode can be turned on, and that no task restarts because an adopted label selects a site's secret.
fn check_adoption(state: &State) -> Result<(), Failure> {
    let (_, plans) = changes::plan(state, &Command::SetStrict { strict: true })?;
    let Some(plan) = plans.iter().find(|plan| !plan.restart.is_empty()) else { return Ok(()) };
    let message = format!(
        "nothing was changed: the configured labels of {} would give the tasks of '{}' a site's secret, and restart them. Set or correct those labels with `longshore node label` first",
        list_names(&plan.restart),
        plan.instance
    );
    Err(Failure::new(Code::Conflict, message))
}

fn adopted_workers(state: &State) -> Vec<AdoptedWorker> {
    let describe = |worker: &Node| {
        let overridden = Vec::from_iter(worker.set_labels.items().map(str::to_owned));
        let labels = worker.labels.merged(&Labels::default(), &overridden).to_string();
        AdoptedWorker { id: worker.id.to_string(), name: worker.name.clone(), labels }
    };
    state.nodes().select(&Selector::default()).into_iter().filter(|node| node.is_worker()).map(describe).collect()
}
