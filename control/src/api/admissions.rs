//! `/v1/admissions`: workers that are waiting to be readmitted to the cluster.

use super::{Api, Routes};
use longshore_api::admissions::{
    self, Admission, AdmissionReason, AdmissionState, Admit, AdmitOutcome, AdmitResult, KeyReplaced,
};
use longshore_api::{Consistency, ReadQuery};
use longshore_http::{Input, Problem};
use longshore_state::{self as stored, AdmissionCommand, AdmissionStatus, Command, MAX_NODES, TicketKey};

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(admissions::LIST, list).add(admissions::ADMIT, admit).add(admissions::REKEY, rekey)
}

async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<Admission>, Problem> {
    Ok(api.read(input.query.consistency).await?.admissions().filter_map(describe).collect())
}

async fn admit(api: Api, input: Input<0, (), Admit>) -> Result<AdmitResult, Problem> {
    let Admit { nodes, all } = input.body;
    if all != nodes.is_empty() {
        return Err(Problem::invalid("specify either `nodes` or `all`"));
    }
    let state = api.read(Consistency::Linearizable).await?;
    let mut chosen = nodes.iter().map(|node| state.find_admission(node)).collect::<Result<Vec<_>, _>>()?;
    chosen.extend(state.admissions().filter(|each| all && each.is_waiting()));
    // Secret rotations that the cluster has lost are replayed in their original order.
    chosen.sort_by_key(|each| (each.ticket.secret.created_ms, each.node));
    chosen.dedup_by_key(|each| each.node);
    let mut admitted = Vec::new();
    let mut refused = Vec::new();
    for chunk in chosen.chunks(MAX_NODES) {
        let commands = chunk.iter().map(|each| Command::Admission(AdmissionCommand::Admit(each.node)));
        for (each, outcome) in chunk.iter().zip(api.group.propose(commands.collect()).await?) {
            let list = if outcome.is_ok() { &mut admitted } else { &mut refused };
            let reason = outcome.err().map(|failure| failure.message);
            list.push(AdmitOutcome { id: each.node.to_string(), name: each.ticket.name.clone(), reason });
        }
    }
    Ok(AdmitResult { admitted, refused })
}

async fn rekey(api: Api, _: Input<0>) -> Result<KeyReplaced, Problem> {
    api.group.propose_one(Command::Admission(AdmissionCommand::ReplaceKey(TicketKey(rand::random())))).await?;
    Ok(KeyReplaced { replaced: true })
}

fn describe(admission: &stored::Admission) -> Option<Admission> {
    let (state, reason, address) = match &admission.status {
        AdmissionStatus::Waiting { removed, address } => {
            let reason = if *removed { AdmissionReason::Removed } else { AdmissionReason::UnknownSecret };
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
    })
}
