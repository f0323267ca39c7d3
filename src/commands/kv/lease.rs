//! `longshore kv lease`: manages leases. The keys attached to a lease are deleted unless the lease is renewed.

use crate::args::kv::Lease;
use crate::commands::Remote;
use crate::output::{self, Table, cell};
use longshore_api::leases::{self, NewLease};
use std::time::Duration;

pub(super) async fn lease(remote: &Remote, args: Lease) -> anyhow::Result<()> {
    match args {
        Lease::Grant { ttl } => {
            let new = NewLease { ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) };
            let answer = remote.api.call(leases::GRANT, []).body(&new).await?;
            remote.print(&answer, |answer| output::line(&cell(&answer.lease)))
        }
        Lease::Keep { lease } => {
            let answer = remote.api.call(leases::KEEP, [&lease.to_string()]).await?;
            remote.print(&answer, |answer| {
                output::say(&format!("lease {lease} was renewed for {}", ttl(answer.ttl_ms)));
                Ok(())
            })
        }
        Lease::Revoke { lease } => {
            let answer = remote.api.call(leases::REVOKE, [&lease.to_string()]).await?;
            remote.print(&answer, |answer| {
                output::say(&format!("revoked lease {lease}; deleted keys: {}", cell(&answer.keys)));
                Ok(())
            })
        }
        Lease::List => {
            let leases = remote.api.call(leases::LIST, []).await?;
            remote.print(&leases, |leases| {
                let mut table = Table::new(&["LEASE", "TTL", "KEYS", "(RENEWALS)"], remote.wide());
                for lease in leases {
                    table.row(vec![cell(&lease.lease), ttl(lease.ttl_ms), cell(&lease.keys), cell(&lease.renewals)]);
                }
                table.print()
            })
        }
        Lease::Show { lease } => {
            let shown = remote.api.call(leases::SHOW, [&lease.to_string()]).await?;
            remote.print(&shown, |shown| {
                output::say(&format!("lease {lease}: {}, renewed {} times", ttl(shown.ttl_ms), cell(&shown.renewals)));
                shown.keys.iter().try_for_each(|key| output::line(&cell(key)))
            })
        }
    }
}

fn ttl(millis: u64) -> String {
    output::duration(Duration::from_millis(millis))
}
