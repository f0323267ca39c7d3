//! `longshore cluster`: status and membership of the control nodes, and cluster-wide limits.

mod events;
mod level;
mod strict;

use crate::args::cluster::{Cluster, LimitArg};
use crate::common::Remote;
use crate::common::nodes::warn_of_valid_credentials;
use crate::error::{CliError, Exit};
use crate::output::warn;
use crate::output::{self, Table, cell};
use longshore_api::cluster::{self, ClusterStatus, Member, MemberRole, SetLimits, SetVoters};
use std::time::Duration;

/// Runs a `longshore cluster` subcommand.
pub(crate) async fn cluster(remote: &Remote, args: &Cluster) -> anyhow::Result<()> {
    match args {
        Cluster::Events(args) => return events::events(remote, args).await,
        Cluster::Quota { size } => return limits(remote, *size, |change| &mut change.quota).await,
        Cluster::WriteLimit { writes } => {
            return limits(remote, *writes, |change| &mut change.write_limit).await;
        }
        Cluster::WorkerLimit { workers } => {
            return limits(remote, *workers, |change| &mut change.worker_limit).await;
        }
        Cluster::Voters { count } => return voters(remote, *count).await,
        Cluster::Level(args) => return level::level(remote, args).await,
        Cluster::Strict(args) => return strict::strict(remote, args).await,
        Cluster::Leave => return leave(remote).await,
        Cluster::Status | Cluster::Members => (),
    }
    let status = remote.api.call(cluster::STATUS, []).await?;
    match args {
        Cluster::Status => remote.print(&status, |status| {
            print_summary(status)?;
            output::line("")?;
            print_members(remote, &status.members)
        })?,
        _ => remote.print(&status.members, |list| print_members(remote, list))?,
    }
    if !status.quorum {
        let message = "no quorum: a majority of the voters cannot be reached. This is the local view of the queried control node; workers and their tasks keep running";
        return Err(CliError::new(Exit::Unreachable, message).into());
    }
    Ok(())
}

/// Prints the number of voters, after setting it if a count is given.
async fn voters(remote: &Remote, new_value: Option<u32>) -> anyhow::Result<()> {
    let voters = match new_value {
        None => remote.api.call(cluster::VOTERS, []).await?,
        Some(voters) => remote.api.call(cluster::SET_VOTERS, []).body(&SetVoters { voters }).await?,
    };
    remote.print(&voters, |voters| {
        output::line(&format!("voters: {} of {} desired", voters.now.len(), cell(&voters.voters)))
    })
}

/// Permanently removes the queried control node from the cluster.
async fn leave(remote: &Remote) -> anyhow::Result<()> {
    let status = remote.api.call(cluster::STATUS, []).await?;
    // The node first verifies its archives and hands them over, and gives up by itself if a transfer stalls.
    let timeout = remote.explicit_timeout.unwrap_or(std::time::Duration::from_secs(3600));
    let departed = remote.api.call(cluster::LEAVE, []).timeout(timeout).await?;
    remote.print(&departed, |departed| {
        output::line(&format!("control node {} has left the cluster and is shutting down", cell(&departed.id)))
    })?;
    output::message(
        "note: a node whose cluster.discovery leads only to that address cannot reconnect after a restart or an outage; \
         update the DNS records or those configurations now",
    );
    if status.saved_snapshots.is_some() {
        output::message(
            "warning: that node saved scheduled snapshots. Copy them from its machine, and make sure that another control node \
             has snapshots.folder",
        );
    }
    warn_of_valid_credentials(&departed.valid_credentials);
    Ok(())
}

/// Prints the cluster's limits, after setting `field` if a new value is given.
async fn limits<T>(
    remote: &Remote,
    new_value: Option<LimitArg<T>>,
    field: fn(&mut SetLimits) -> &mut Option<Option<T>>,
) -> anyhow::Result<()> {
    let limits = match new_value {
        None => remote.api.call(cluster::LIMITS, []).await?,
        Some(LimitArg(value)) => {
            let mut change = SetLimits::default();
            *field(&mut change) = Some(value);
            remote.api.call(cluster::SET_LIMITS, []).body(&change).await?
        }
    };
    warn(limits.warning.as_deref());
    remote.print(&limits, |limits| {
        let writes = limits.write_limit.map_or_else(|| "off".to_owned(), |writes| format!("{writes} writes/s"));
        output::line(&format!(
            "quota        {} ({} used)",
            output::format_size(limits.quota),
            output::format_size(limits.used)
        ))?;
        output::line(&format!("write limit  {writes}"))?;
        output::line(&format!("worker limit {} for each credential", cell(&limits.worker_limit)))
    })
}

fn print_summary(status: &ClusterStatus) -> anyhow::Result<()> {
    let leader = status.leader_name.as_deref().or(status.leader.as_deref());
    let leader = leader.unwrap_or("none: a majority of the voters cannot be reached").to_owned();
    let voters: Vec<&Member> = status.members.iter().filter(|member| member.role == Some(MemberRole::Voter)).collect();
    let can_write = |voter: &Member| voter.health.as_ref().is_some_and(|health| !health.behind && !health.disk_short);
    let alive = voters.iter().filter(|voter| voter.alive).count();
    let able = voters.iter().filter(|voter| voter.alive && can_write(voter)).count();
    let mut counts = if alive < voters.len() { format!(", {alive} alive") } else { String::new() };
    if able < alive && status.leader.is_some() {
        counts += &format!(", {able} able to write");
    }
    if able < voters.len() && able == voters.len() / 2 + 1 {
        counts += ": one more failure loses quorum";
    }
    let changing = if status.voters_changing { ", changing (the previous voters are still needed)" } else { "" };
    for (name, text) in [
        ("cluster", format!("{} ({})", cell(&status.cluster), cell(&status.cluster_id))),
        ("leader", leader),
        ("quorum", yes_no(status.quorum)),
        ("voters", format!("{} of {} wanted{counts}{changing}", voters.len(), cell(&status.voters_wanted))),
        (
            "log",
            format!(
                "term {}, commit index {}, applied index {} on this node",
                cell(&status.term),
                cell(&status.committed),
                cell(&status.applied)
            ),
        ),
        ("level", level::describe(status)),
    ] {
        output::line(&format!("{name:<8} {}", output::sanitize(&text)))?;
    }
    Ok(())
}

fn print_members(remote: &Remote, list: &[Member]) -> anyhow::Result<()> {
    let names = [
        "NAME",
        "SHORT ID",
        "ROLE",
        "ALIVE",
        "LAG",
        "DISK FREE",
        "SNAPSHOT",
        "ADDRESS",
        "(LOG)",
        "(ID)",
        "(GENERATION)",
    ];
    let mut table = Table::new(&names, remote.wide());
    for member in list {
        let health = member.health.as_ref();
        let full = if health.is_some_and(|health| health.disk_short) { " (full)" } else { "" };
        table.add_row(vec![
            cell(&member.name),
            cell(&member.short_id),
            cell(&member.role),
            format_liveness(member),
            cell(&member.lag),
            cell(&health.and_then(|health| health.disk_free).map(output::format_size)) + full,
            cell(&health.and_then(|health| health.snapshot_age_ms).map(format_snapshot_age)),
            cell(&member.address),
            cell(&health.map(|health| output::format_size(health.log_bytes))),
            cell(&member.id),
            cell(&member.generation),
        ]);
    }
    table.print()
}

/// Formats the ALIVE column. The cluster marks a node as down only after a delay, and never without a quorum, so a
/// failed probe is shown separately.
fn format_liveness(member: &Member) -> String {
    if member.alive && member.answers == Some(false) { "no response".to_owned() } else { yes_no(member.alive) }
}

fn format_snapshot_age(millis: u64) -> String {
    output::format_duration(Duration::from_secs(millis / 1000)) + " old"
}

fn yes_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}
