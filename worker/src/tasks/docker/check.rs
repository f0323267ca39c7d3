//! Runs the command of a health check inside a running container.

use super::describe_error;
use crate::tasks::guard::LaunchSpec;
use crate::tasks::guard::check::{EXIT_CANNOT_EXECUTE, OutputTail};
use crate::tasks::process::{pids_with_env, signal_group, signal_process};
use bollard::Docker;
use bollard::errors::Error;
use bollard::exec::{CreateExecOptions, StartExecResults};
use futures_util::StreamExt as _;
use rustix::process::Signal;
use std::io;
use std::time::Duration;
use ulid::Ulid;

/// How often to poll for the exit code, which the engine records shortly after the output closes.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl super::Container {
    /// Runs the command with the container's user and environment. Returns its exit code, or `None` if it is cancelled.
    pub(in crate::tasks) async fn run_check(
        &self,
        launch: &LaunchSpec,
        tail: &mut OutputTail,
        cancelled: impl Future,
    ) -> io::Result<Option<i32>> {
        let docker = self.engine.client().map_err(io::Error::other)?;
        let program = launch.program.display().to_string();
        let marker = format!("LONGSHORE_CHECK_ID={}", Ulid::generate());
        let options = CreateExecOptions {
            working_dir: program.starts_with("./").then(|| super::container::APP_DIR.to_owned()),
            cmd: Some([program].into_iter().chain(launch.args.iter().cloned()).collect()),
            env: Some(vec![marker.clone()]),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..Default::default()
        };
        let result = tokio::select! {
            code = exec(&docker, &self.name, options, tail) => code.map(Some),
            _ = cancelled => Ok(None),
        };
        // The engine cannot kill an exec, so kill it directly. Its first process is a process group leader.
        for pid in pids_with_env(&marker) {
            signal_group(pid, Signal::KILL);
            signal_process(pid, Signal::KILL);
        }
        match result {
            Err(error @ Error::DockerResponseServerError { .. }) => {
                tail.push(describe_error(error).as_bytes());
                Ok(Some(EXIT_CANNOT_EXECUTE))
            }
            result => result.map_err(|error| io::Error::other(describe_error(error))),
        }
    }
}

/// Executes a command in the container `name`, collects its output in `tail`, and returns its exit code.
async fn exec(
    docker: &Docker,
    name: &str,
    options: CreateExecOptions<String>,
    tail: &mut OutputTail,
) -> Result<i32, Error> {
    let id = docker.create_exec(name, options).await?.id;
    if let StartExecResults::Attached { mut output, .. } = docker.start_exec(&id, None).await? {
        while let Some(chunk) = output.next().await {
            tail.push(chunk?.as_ref());
        }
    }
    loop {
        let exec = docker.inspect_exec(&id).await?;
        if exec.running != Some(true)
            && let Some(code) = exec.exit_code
        {
            return Ok(u8::try_from(code).unwrap_or(u8::MAX).into());
        }
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}
