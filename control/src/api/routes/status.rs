//! `/v1/problems`: everything that needs an operator's attention.

use crate::api::middleware::site::Site;
use crate::api::views::read::parse_selector;
use crate::api::views::status::Viewer;
use crate::api::{Api, Context, Routes};
use longshore_api::Consistency;
use longshore_api::status::{self, Acknowledge, Acknowledged, ProblemKind, Status, StatusQuery};
use longshore_http::{Input, Problem};
use longshore_problems::Scan;
use longshore_spawn::spawn_blocking;
use longshore_state::{Command, MAX_INCIDENTS_PER_COMMAND};
use longshore_wire::{Code, Failure};
use std::sync::Arc;

const DEFAULT_LIMIT: u32 = 100;
const MAX_LIMIT: u32 = 1000;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(status::SHOW, show).add(status::ACK, acknowledge)
}

async fn show(api: Api, input: Input<0, StatusQuery>) -> Result<Status, Problem> {
    let site: Site = input.extension();
    let StatusQuery { selector, by, limit } = input.query;
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(Problem::invalid(format!("limit: must be from 1 to {MAX_LIMIT}")));
    }
    if by.as_deref() == Some("") {
        return Err(Problem::invalid("by: expected the name of a label"));
    }
    let selector = selector.map(|text| parse_selector(&text)).transpose()?;
    let scan = current_scan(&api).await?;
    let report = move || Viewer::new(&scan, &site, selector.as_ref()).report(by.as_deref(), limit as usize);
    Ok(spawn_blocking(report).await.map_err(|error| Failure::new(Code::Internal, error.to_string()))?)
}

async fn acknowledge(api: Api, input: Input<0, (), Acknowledge>) -> Result<Acknowledged, Problem> {
    let site: Site = input.extension();
    let Acknowledge { kind, name } = input.body;
    if kind == ProblemKind::Other {
        return Err(Problem::invalid("kind: unknown kind of problem; the advice in `longshore status` names it"));
    }
    api.read(Consistency::Linearizable).await?;
    let scan = current_scan(&api).await?;
    let viewer = Viewer::new(&scan, &site, None);
    let (result, commands): (_, Vec<Command>) = if kind == ProblemKind::TaskMissing {
        let keys = viewer.select_vacancies(name.as_deref());
        let commands = keys.chunks(MAX_INCIDENTS_PER_COMMAND).map(|chunk| Command::DismissVacancies(chunk.to_vec()));
        (Acknowledged { dismissed: keys.len(), present: 0 }, commands.collect())
    } else {
        let (result, incidents) = viewer.select_incidents(kind, name.as_deref());
        let chunks = incidents.chunks(MAX_INCIDENTS_PER_COMMAND);
        (result, chunks.map(|chunk| Command::DismissIncidents(chunk.to_vec())).collect())
    };
    match (result.dismissed, result.present, name) {
        (0, 1.., _) => {
            let message =
                format!("{kind} is still present, and only past incidents can be dismissed; see `longshore status`");
            return Err(Failure::new(Code::Conflict, message).into());
        }
        (0, 0, Some(name)) => {
            let message = format!("no problem of kind {kind} has the name '{name:.200}'; see `longshore status`");
            return Err(Failure::new(Code::NotFound, message).into());
        }
        _ => {}
    }
    for command in commands {
        api.group.propose_one(command).await?;
    }
    Ok(result)
}

/// Returns a scan that, given a quorum, includes every write that was acknowledged before this call.
async fn current_scan(api: &Context) -> Result<Arc<Scan>, Failure> {
    let applied = api.read_best_effort().await.applied();
    Ok(api.problems.scan(applied).await?.scan)
}
