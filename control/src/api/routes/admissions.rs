//! `/v1/admissions`: workers that are waiting to be admitted to the cluster.

use crate::api::views::outbox;
use crate::api::{Api, Routes};
use longshore_api::admissions::{
    self, Admission, AdmissionReason, AdmissionState, Admit, AdmitOutcome, AdmitResult, KeyReplaced,
};
use longshore_api::{Consistency, ReadQuery};
use longshore_http::{Input, Problem};
use longshore_state::{
    self as stored, AdmissionCommand, AdmissionStatus, Command, MAX_NODES_PER_COMMAND, Naming, TicketKey,
};
use longshore_wire::Labels;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(admissions::LIST, list).add(admissions::ADMIT, admit).add(admissions::REKEY, rekey)
}

/// Lists the workers that wait for an operator to admit them, or were admitted and have not connected yet.
async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<Admission>, Problem> {
    let state = api.read(input.query.consistency).await?;
    Ok(state.auth().admissions().filter_map(|admission| describe(&state, admission)).collect())
}

/// Admits the named workers, or all that a restore has lost, and reports the result for each.
async fn admit(api: Api, input: Input<0, (), Admit>) -> Result<AdmitResult, Problem> {
    let Admit { nodes, all, labels, name, replaces } = input.body;
    if all != nodes.is_empty() {
        return Err(Problem::invalid("specify either `nodes` or `all`"));
    }
    let labels = labels.map(|text| text.parse::<Labels>()).transpose();
    let labels = labels.map_err(|error| Problem::invalid(format!("labels: {error}")))?;
    let state = api.read(Consistency::Linearizable).await?;
    let replaced = replaces.map(|old| state.nodes().find_node(&old)).transpose()?;
    let naming = match (name, replaced) {
        (None, None) => None,
        (Some(name), None) if nodes.len() == 1 => Some(Naming::Name(name)),
        (None, Some(old)) if nodes.len() == 1 => Some(Naming::Replaces(old.id)),
        _ => return Err(Problem::invalid("`name` and `replaces` are for exactly one worker, and exclude each other")),
    };
    let mut selected = nodes.iter().map(|node| state.auth().find_admission(node)).collect::<Result<Vec<_>, _>>()?;
    if all {
        let waiting = state.auth().admissions().filter(|admission| admission.is_waiting());
        let known = waiting.filter(|admission| !admission.ticket.is_held() && !admission.is_removed());
        selected.extend(known.filter(|admission| state.auth().replaced_worker(admission.node).is_none()));
    }
    // Secret rotations that the cluster has lost are replayed in their original order.
    selected.sort_by_key(|admission| (admission.ticket.secret.created_ms, admission.node));
    selected.dedup_by_key(|admission| admission.node);
    let mut admitted = Vec::new();
    let mut refused = Vec::new();
    for chunk in selected.chunks(MAX_NODES_PER_COMMAND) {
        let commands = chunk.iter().map(|admission| {
            let node = admission.node;
            Command::Admission(match (naming.clone(), labels.clone()) {
                (Some(naming), labels) => {
                    AdmissionCommand::AdmitAs { node, labels: labels.unwrap_or_default(), naming }
                }
                (None, Some(labels)) => AdmissionCommand::AdmitWithLabels { node, labels },
                (None, None) => AdmissionCommand::Admit(node),
            })
        });
        for (admission, outcome) in chunk.iter().zip(api.group.propose(commands.collect()).await?) {
            let outcomes = if outcome.is_ok() { &mut admitted } else { &mut refused };
            let reason = outcome.err().map(|failure| failure.message);
            let stored::Ticket { mut name, labels: former_labels, .. } = admission.ticket.clone();
            if reason.is_none() {
                name = state.auth().admitted_name(&admission.ticket, naming.as_ref()).unwrap_or(name);
            }
            let new_labels = match &labels {
                Some(labels) => Some(former_labels.unwrap_or_default().merged(labels, &[])),
                None => former_labels,
            };
            let labels = new_labels.map(|labels| labels.to_string());
            outcomes.push(AdmitOutcome { id: admission.node.to_string(), name, reason, labels });
        }
    }
    let outbox_warning = replaced.and_then(|old| outbox::node_warning(&state, old));
    Ok(AdmitResult { admitted, refused, outbox_warning })
}

/// Replaces the key that protects admission tickets, with which known workers prove their identity. All existing
/// tickets become invalid.
async fn rekey(api: Api, _: Input<0>) -> Result<KeyReplaced, Problem> {
    api.group.propose_one(Command::Admission(AdmissionCommand::ReplaceKey(TicketKey(rand::random())))).await?;
    Ok(KeyReplaced { replaced: true })
}

/// Converts the stored record of a worker's admission to the API's type. Returns `None` if its status
/// is `Removed`.
fn describe(cluster: &stored::State, admission: &stored::Admission) -> Option<Admission> {
    let (state, reason, address) = match &admission.status {
        AdmissionStatus::Waiting { removed, address } => {
            let reason = if cluster.auth().replaced_worker(admission.node).is_some() {
                AdmissionReason::Replaced
            } else if admission.ticket.is_held() {
                AdmissionReason::Held
            } else if *removed {
                AdmissionReason::Removed
            } else {
                AdmissionReason::UnknownSecret
            };
            (AdmissionState::Waiting, Some(reason), address.clone())
        }
        AdmissionStatus::Admitted(_) => (AdmissionState::Admitted, None, None),
        AdmissionStatus::Removed => return None,
    };
    Some(Admission {
        id: admission.node.to_string(),
        name: admission.ticket.name.clone(),
        credential: admission.ticket.secret.verifier.credential.clone(),
        state,
        reason,
        address,
        since: admission.since_ms,
        labels: admission.ticket.labels.as_ref().map(Labels::to_string),
    })
}
