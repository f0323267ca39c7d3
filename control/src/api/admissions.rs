//! `/v1/admissions`: workers that are waiting to be readmitted to the cluster.

use super::{Api, Routes};
use longshore_api::admissions::{
    self, Admission, AdmissionReason, AdmissionState, Admit, AdmitOutcome, AdmitResult, KeyReplaced,
};
use longshore_api::{Consistency, ReadQuery};
use longshore_http::{Input, Problem};
use longshore_state::{self as stored, AdmissionCommand, AdmissionStatus, Command, MAX_NODES_PER_COMMAND, TicketKey};
use longshore_util::sort::DynSort as _;
use longshore_wire::Labels;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(admissions::LIST, list).add(admissions::ADMIT, admit).add(admissions::REKEY, rekey)
}

/// Lists the workers that could not rejoin by themselves and wait for an operator to readmit them, or have been
/// readmitted.
async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<Admission>, Problem> {
    let state = api.read(input.query.consistency).await?;
    Ok(state.auth().admissions().filter_map(|admission| describe(&state, admission)).collect())
}

/// Readmits the named workers, or all waiting ones, and reports the result for each.
async fn admit(api: Api, input: Input<0, (), Admit>) -> Result<AdmitResult, Problem> {
    let Admit { nodes, all, labels } = input.body;
    if all != nodes.is_empty() {
        return Err(Problem::invalid("specify either `nodes` or `all`"));
    }
    let labels = labels.map(|text| text.parse::<Labels>()).transpose();
    let labels = labels.map_err(|error| Problem::invalid(format!("labels: {error}")))?;
    let state = api.read(Consistency::Linearizable).await?;
    let mut selected = nodes.iter().map(|node| state.auth().find_admission(node)).collect::<Result<Vec<_>, _>>()?;
    if all {
        let waiting = state.auth().admissions().filter(|admission| admission.is_waiting());
        selected.extend(waiting.filter(|admission| state.auth().replaced_worker(admission.node).is_none()));
    }
    // Secret rotations that the cluster has lost are replayed in their original order.
    selected.dyn_sort_by_key(|admission| (admission.ticket.secret.created_ms, admission.node));
    selected.dedup_by_key(|admission| admission.node);
    let mut admitted = Vec::new();
    let mut refused = Vec::new();
    for chunk in selected.chunks(MAX_NODES_PER_COMMAND) {
        let commands = chunk.iter().map(|admission| {
            let node = admission.node;
            Command::Admission(match labels.clone() {
                Some(labels) => AdmissionCommand::AdmitWithLabels { node, labels },
                None => AdmissionCommand::Admit(node),
            })
        });
        for (admission, outcome) in chunk.iter().zip(api.group.propose(commands.collect()).await?) {
            let outcomes = if outcome.is_ok() { &mut admitted } else { &mut refused };
            let reason = outcome.err().map(|failure| failure.message);
            let stored::Ticket { name, labels: former_labels, .. } = admission.ticket.clone();
            let new_labels = match &labels {
                Some(labels) => Some(former_labels.unwrap_or_default().merged(labels, &[])),
                None => former_labels,
            };
            let labels = new_labels.map(|labels| labels.to_string());
            outcomes.push(AdmitOutcome { id: admission.node.to_string(), name, reason, labels });
        }
    }
    Ok(AdmitResult { admitted, refused })
}

/// Replaces the key that protects admission tickets, with which known workers prove their identity. All existing
/// tickets become invalid.
async fn rekey(api: Api, _: Input<0>) -> Result<KeyReplaced, Problem> {
    api.group.propose_one(Command::Admission(AdmissionCommand::ReplaceKey(TicketKey(rand::random())))).await?;
    Ok(KeyReplaced { replaced: true })
}

/// Converts the stored record of a worker's readmission to the cluster to the API's type. Returns `None` if its status
/// is `Removed`.
fn describe(cluster: &stored::State, admission: &stored::Admission) -> Option<Admission> {
    let (state, reason, address) = match &admission.status {
        AdmissionStatus::Waiting { removed, address } => {
            let reason = if cluster.auth().replaced_worker(admission.node).is_some() {
                AdmissionReason::Replaced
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
