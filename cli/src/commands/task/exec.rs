//! `longshore task exec`: runs a command inside a task.

mod many;

use crate::args::shell::TaskExec;
use crate::common::Remote;
use crate::common::shell::{requested_terminal, run};
use crate::error::CliError;
use crate::output;
use longshore_api::tasks;
use longshore_wire::shell::ShellRequest;

/// The exit code of a command that died of SIGKILL.
const KILLED_EXIT_CODE: u8 = 137;

/// Runs `longshore task exec`.
pub(super) async fn exec(remote: &Remote, args: TaskExec) -> anyhow::Result<()> {
    let terminal = if args.tty { requested_terminal() } else { None };
    let request = ShellRequest { service: args.service, command: args.command, terminal, ..ShellRequest::default() };
    if args.all || args.selector.is_some() {
        return many::exec(remote, &args.task, args.selector, &request).await;
    }
    run(remote, tasks::EXEC, &args.task, &request).await.inspect_err(|error| {
        if CliError::from_anyhow(error).is_some_and(|error| error.exit_code() == KILLED_EXIT_CODE) {
            output::message(&format!("the command was killed; its task may have stopped, restarted or run out of memory: see `longshore task logs {}`", output::sanitize(&args.task)));
        }
    })
}
