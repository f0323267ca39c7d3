//! `longshore task`: lists, inspects, restarts and stops tasks.

mod exec;
pub mod logs;
mod top;

use crate::args::task::Task as Args;
use crate::common::Remote;
use crate::common::delivery::describe_left_behind;
use crate::common::delivery::task_before_stop;
use crate::common::source::format_source;
use crate::common::task::{
    describe_download, describe_outboxes, describe_outdated_secrets, download, print_table, state_name,
};
use crate::output::print_fields;
use crate::output::warn;
use crate::output::{self, Table};
use longshore_api::Consent;
use longshore_api::tasks::{self, Container, Task, TaskChanged, TaskQuery};

/// Runs a `longshore task` subcommand.
pub(crate) async fn task(remote: &Remote, args: Args) -> anyhow::Result<()> {
    match args {
        Args::List { instance, node, read_options: reading } => {
            let query = TaskQuery { instance, node, consistency: reading.into(), ..TaskQuery::default() };
            let tasks = remote.fetch(remote.api.call(tasks::LIST, []).query(&query), reading).await?;
            remote.print(&tasks, |tasks| print_table(remote, tasks))
        }
        Args::Show { task, read_options: reading } => {
            let task = remote.fetch(remote.api.call(tasks::SHOW, [&task]).query(&reading.into()), reading).await?;
            remote.print(&task, |task| {
                print_details(task).and_then(|()| print_containers(&task.containers, remote.wide()))
            })
        }
        Args::Restart { task, service: Some(service), .. } => {
            let restart = remote.api.call(tasks::RESTART_SERVICE, [&task, &service]).await?;
            remote.print(&restart, |restart| {
                let verb = if restart.finished { "restarted" } else { "restarting" };
                output::message(&output::sanitize(&format!("{verb} service {service} of task {task}")));
                Ok(())
            })
        }
        Args::Restart { task, service: None, force } => {
            let changed = remote.api.call(if force { tasks::FORCE_RESTART } else { tasks::RESTART }, [&task]).await?;
            print_changed(remote, &changed, &format!("restarting task {task}"))?;
            if let TaskChanged::Task(task) = changed {
                warn(
                    describe_outdated_secrets(&task)
                        .map(|outdated| {
                            format!(
                                "the task {} {outdated}; `longshore flow show {}` says why",
                                task.task, task.instance
                            )
                        })
                        .as_deref(),
                );
            }
            Ok(())
        }
        Args::Stop { task, force } => {
            let remote = &remote.consenting(Consent::Force, force);
            let before = task_before_stop(&remote.api, &task).await;
            print_changed(remote, &remote.api.call(tasks::STOP, [&task]).await?, &format!("stopping task {task}"))?;
            warn(describe_left_behind(before.as_slice()).as_deref());
            Ok(())
        }
        Args::Top(args) => top::top(remote, args).await,
        Args::Exec(args) => exec::exec(remote, args).await,
        Args::Logs(args) => logs::logs(remote, &args).await,
    }
}

/// Prints the result of a restart or a stop, and warns of what that has interrupted.
fn print_changed(remote: &Remote, changed: &TaskChanged, message: &str) -> anyhow::Result<()> {
    if let TaskChanged::Task(task) = changed {
        task.interruptions.iter().for_each(|warning| warn(Some(warning)));
    }
    remote.print(changed, |_| {
        output::message(&output::sanitize(message));
        Ok(())
    })
}

/// Prints the fields of a task, with its pending change and its blockage as text.
fn print_details(task: &Task) -> anyhow::Result<()> {
    let mut fields = serde_json::to_value(task)?;
    fields["change"] = describe_change(task).into();
    if let Some(blocked) = &task.blocked {
        fields["state"] = state_name(task).into();
        fields["blocked"] = format!("since {}: {}", output::format_timestamp(blocked.since), blocked.cause).into();
        fields["advice"] = blocked.advice.as_str().into();
    }
    fields["source"] = format_source(task.source.as_ref()).into();
    fields["outbox"] = describe_outboxes(task).into();
    fields["last_dropped"] = task.last_dropped.map(output::format_timestamp).into();
    for (name, count) in [("dropped", task.dropped), ("invalid", task.invalid)] {
        fields[name] = (count > 0).then_some(count).into();
    }
    fields["containers"].take();
    print_fields(&fields)
}

/// Prints the containers of a Compose project after an empty line, if it has any.
pub fn print_containers(containers: &[Container], is_wide: bool) -> anyhow::Result<()> {
    if containers.is_empty() {
        return Ok(());
    }
    let mut table = Table::new(&["SERVICE", "STATE", "HEALTH", "IMAGE", "RESTARTS"], is_wide);
    for container in containers {
        let code = container.exit_code.map(|code| format!(" ({code})")).unwrap_or_default();
        table.add_row(vec![
            container.name.clone(),
            format!("{}{code}", container.state),
            container.health.map_or_else(|| "-".to_owned(), |health| health.to_string()),
            container.image.clone(),
            container.restarts.to_string(),
        ]);
    }
    output::line("")?;
    table.print()
}

/// Describes the phase of a task's pending change. The task's `reason` has the details.
fn describe_change(task: &Task) -> Option<String> {
    let change = task.change.as_ref()?;
    Some(match (download(task), change.opens) {
        (Some(download), _) => format!("{}: {}", change.phase, describe_download(task, download)),
        (None, Some(opens)) => format!("{}; the window opens at {}", change.phase, output::format_timestamp(opens)),
        (None, None) => change.phase.to_string(),
    })
}
