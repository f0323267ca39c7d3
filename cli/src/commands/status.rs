//! `longshore status`: totals, and everything that needs attention.

use crate::args::status::{Status as Args, StatusCommand};
use crate::common::Remote;
use crate::error::{CliError, Exit};
use crate::output::{self, sanitize};
use longshore_api::status::{self, Acknowledge, ProblemKind, Severity, Status, StatusQuery};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Prints the status. Succeeds only if nothing needs attention.
pub(crate) async fn status(remote: &Remote, args: Args) -> anyhow::Result<()> {
    if let Some(StatusCommand::Ack { kind, name }) = args.command {
        return acknowledge(remote, Acknowledge { kind, name }).await;
    }
    let query = StatusQuery { selector: args.selector, by: None, limit: args.limit };
    let status = remote.api.call(status::SHOW, []).query(&query).await?;
    if let Some(selector) = &query.selector
        && status.quorum
        && status.workers.is_empty()
    {
        return Err(CliError::new(Exit::NotFound, format!("no worker matches `{selector}`")).into());
    }
    remote.print(&status, print)?;
    if status.problems.is_empty() {
        return Ok(());
    }
    let exit = if status.quorum { Exit::Failed } else { Exit::Unreachable };
    Err(CliError::with_code(exit as u8).into())
}

async fn acknowledge(remote: &Remote, request: Acknowledge) -> anyhow::Result<()> {
    let result = remote.api.call(status::ACK, []).body(&request).await?;
    remote.print(&result, |result| {
        output::line(&format!("dismissed {}", output::format_count(result.dismissed, "problem")))
    })?;
    if result.present == 0 {
        return Ok(());
    }
    let problems = output::format_count(result.present, "problem");
    output::message(&format!("still present, and not dismissed: {problems}; see `longshore status`"));
    Err(CliError::with_code(Exit::Conflict as u8).into())
}

fn print(status: &Status) -> anyhow::Result<()> {
    if !status.control_nodes.is_empty() {
        output::line(&format!("control nodes  {}", format_states(&status.control_nodes)))?;
    }
    output::line(&format!("workers        {}", format_states(&status.workers)))?;
    output::line(&format!("tasks          {}", format_states(&status.tasks)))?;
    if status.unencrypted_workers > 0 {
        let workers = output::format_count(status.unencrypted_workers, "worker");
        output::line(&format!("unencrypted    {workers}, over tcp or ws; see `longshore node list`"))?;
    }
    if status.unencrypted_control_nodes > 0 {
        let controls = output::format_count(status.unencrypted_control_nodes, "control node");
        output::line(&format!("unencrypted    {controls}, among each other; see `cluster.discovery` and `listen`"))?;
    }
    if status.problems.is_empty() {
        return output::line("\nNothing needs attention.");
    }
    output::line(&format!("problems       {}", format_problems(status)))?;
    for problem in &status.problems {
        let age = problem.since.map(|since| format!(" ({})", output::format_age(since))).unwrap_or_default();
        output::line(&format!("\n{:<10}{}{age}", problem.severity.to_string(), sanitize(&problem.message)))?;
        for text in problem.detail.iter().chain([&problem.advice]) {
            output::line(&format!("{:<10}{}", "", sanitize(text)))?;
        }
    }
    let omitted = (status.critical + status.warnings).saturating_sub(status.problems.len());
    if omitted > 0 {
        output::line(&format!("\nand {omitted} more; use --where or --limit"))?;
    }
    Ok(())
}

fn format_problems(status: &Status) -> String {
    let critical = status.problems.iter().filter(|problem| problem.severity == Severity::Critical);
    let lost = critical.filter(|problem| problem.kind == ProblemKind::TaskLost).count();
    let cause = if lost > 0 { format!(" ({lost} only because a worker is offline)") } else { String::new() };
    format!("{} critical{cause}, {}", status.critical, output::format_count(status.warnings, "warning"))
}

/// Formats counts by state, the most common first.
fn format_states(counts: &BTreeMap<String, u64>) -> String {
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(**count));
    let parts: Vec<_> = counts.iter().map(|(state, count)| format!("{count} {}", state.replace('_', " "))).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::status::StatusProblem;

    #[test]
    fn problems_that_follow_from_an_offline_worker_are_counted() {
        let format = |kinds: &[ProblemKind]| {
            let critical = |&kind| StatusProblem { kind, severity: Severity::Critical, ..StatusProblem::default() };
            let problems = kinds.iter().map(critical).collect();
            format_problems(&Status { critical: kinds.len(), problems, ..Status::default() })
        };
        assert_eq!(format(&[ProblemKind::WorkerOffline]), "1 critical, 0 warnings");
        assert_eq!(
            format(&[ProblemKind::WorkerOffline, ProblemKind::TaskLost, ProblemKind::TaskLost]),
            "3 critical (2 only because a worker is offline), 0 warnings"
        );
    }
}
