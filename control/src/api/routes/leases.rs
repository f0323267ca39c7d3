//! `/v1/leases`: grants, shows and revokes the leases that keys can be attached to.

use crate::api::{Api, Routes};
use longshore_api::ReadQuery;
use longshore_api::leases::{self, Lease, LeaseDetail, LeaseRevoked, LeaseTtl, NewLease};
use longshore_http::kv::{parse_lease_id, write_id};
use longshore_http::{Input, Problem};
use longshore_wire::{Code, Failure};

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(leases::LIST, list).add(leases::GRANT, grant).add(leases::SHOW, show).add(leases::REVOKE, revoke)
}

async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<Lease>, Problem> {
    let state = api.read(input.query.consistency).await?;
    let leases = state.leases();
    Ok(leases
        .map(|(lease, keys)| Lease { lease: lease.id, ttl_ms: lease.ttl_ms, renewals: lease.renewals, keys })
        .collect())
}

/// Creates a lease with the requested time to live.
async fn grant(api: Api, input: Input<0, (), NewLease>) -> Result<LeaseTtl, Problem> {
    let NewLease { ttl_ms } = input.body;
    Ok(LeaseTtl { lease: api.kv.grant(write_id(&input.parts.headers)?, ttl_ms).await?, ttl_ms })
}

async fn show(api: Api, input: Input<1, ReadQuery>) -> Result<LeaseDetail, Problem> {
    let id = parse_lease_id(&input.path[0])?;
    let state = api.read(input.query.consistency).await?;
    let (lease, keys) = state.lease(id).ok_or_else(|| {
        Failure::new(
            Code::NotFound,
            format!("there is no lease {id}; it has expired, was revoked, or was never granted"),
        )
    })?;
    Ok(LeaseDetail {
        lease: id,
        ttl_ms: lease.ttl_ms,
        renewals: lease.renewals,
        keys: keys.map(str::to_owned).collect(),
    })
}

async fn revoke(api: Api, input: Input<1>) -> Result<LeaseRevoked, Problem> {
    let lease = parse_lease_id(&input.path[0])?;
    Ok(LeaseRevoked { lease, keys: api.kv.revoke(write_id(&input.parts.headers)?, lease).await? })
}
