//! Runs the command of a health check inside a running container.

use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::process::output_tail::{EXIT_CANNOT_EXECUTE, OutputTail};
use crate::tasks::process::{pids_with_env, signal_group, signal_process};
use crate::tasks::runtimes::engine::{Engine, Error, OutputDecoder};
use futures_util::StreamExt as _;
use longshore_wire::shell::ShellOutput;
use rustix::process::Signal;
use serde_json::json;
use std::io;
use std::time::Duration;
use tokio_util::codec::FramedRead;
use ulid::Ulid;

/// How often to poll for the exit code, which the engine records shortly after the output closes.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl super::Container {
    /// Runs the command with the container's user and environment. Returns its exit code, or `None` if it is cancelled.
    pub(crate) async fn run_check(
        &self,
        launch: &LaunchSpec,
        tail: &mut OutputTail,
        cancelled: impl Future,
    ) -> io::Result<Option<i32>> {
        let program = launch.program.display().to_string();
        let marker = format!("LONGSHORE_CHECK_ID={}", Ulid::generate());
        let config = json!({
            "WorkingDir": program.starts_with("./").then_some(super::APP_DIR),
            "Cmd": std::iter::once(&program).chain(&launch.args).collect::<Vec<_>>(),
            "Env": [marker],
            "AttachStdout": true,
            "AttachStderr": true,
        });
        let mut exec_id = None;
        let run = async {
            let id = exec_id.insert(self.engine.create_exec(&self.name, config).await?);
            exec(&self.engine, id, tail).await
        };
        let result = tokio::select! {
            code = run => code.map(Some),
            _ = cancelled => Ok(None),
        };
        // The engine cannot kill an exec, so kill it directly. Its first process is a process group leader.
        for pid in pids_with_env(&marker) {
            signal_group(pid, Signal::KILL);
            signal_process(pid, Signal::KILL);
        }
        if let Some(id) = exec_id {
            self.engine.remove_exec(&id).await;
        }
        match result {
            Err(Error::Rejected { message, .. }) => {
                tail.push(message.as_bytes());
                Ok(Some(EXIT_CANNOT_EXECUTE))
            }
            result => Ok(result?),
        }
    }
}

/// Starts the prepared command `id`, collects its output in `tail`, and returns its exit code.
async fn exec(engine: &Engine, id: &str, tail: &mut OutputTail) -> Result<i32, Error> {
    let mut output = FramedRead::new(engine.start_exec(id).await?, OutputDecoder::default());
    while let Some(chunk) = output.next().await {
        if let ShellOutput::Stdout(bytes) | ShellOutput::Stderr(bytes) = chunk? {
            tail.push(&bytes);
        }
    }
    loop {
        let exec = engine.inspect_exec(id).await?;
        if exec["Running"] != true
            && let Some(code) = exec["ExitCode"].as_i64()
        {
            return Ok(u8::try_from(code).unwrap_or(u8::MAX).into());
        }
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}
