//! Runs the command of a health check inside a running container.

use super::explain;
use crate::tasks::guard::Launch;
use crate::tasks::guard::check::{NOT_RUN, Tail};
use crate::tasks::process::{marked, signal_group, signal_one};
use bollard::Docker;
use bollard::errors::Error;
use bollard::exec::{CreateExecOptions, StartExecResults};
use futures_util::StreamExt as _;
use rustix::process::Signal;
use std::io;
use std::time::Duration;
use ulid::Ulid;

/// How often to poll for the exit code, which the engine records shortly after the output closes.
const LOOK: Duration = Duration::from_millis(10);

impl super::Container {
    /// Runs the command with the container's user and environment. Returns its exit code, or `None` if it is cancelled.
    pub(in crate::tasks) async fn check(
        &self,
        launch: &Launch,
        tail: &mut Tail,
        give_up: impl Future,
    ) -> io::Result<Option<i32>> {
        let docker = self.engine.client().map_err(io::Error::other)?;
        let program = launch.program.display().to_string();
        let mark = format!("LONGSHORE_CHECK_ID={}", Ulid::generate());
        let options = CreateExecOptions {
            working_dir: program.starts_with("./").then(|| super::container::APP.to_owned()),
            cmd: Some([program].into_iter().chain(launch.args.iter().cloned()).collect()),
            env: Some(vec![mark.clone()]),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..Default::default()
        };
        let result = tokio::select! {
            code = exec(&docker, &self.name, options, tail) => code.map(Some),
            _ = give_up => Ok(None),
        };
        // The engine cannot kill an exec, so kill it directly. Its first process is a process group leader.
        for pid in marked(&mark) {
            signal_group(pid, Signal::KILL);
            signal_one(pid, Signal::KILL);
        }
        match result {
            Err(error @ Error::DockerResponseServerError { .. }) => {
                tail.push(explain(error).as_bytes());
                Ok(Some(NOT_RUN))
            }
            result => result.map_err(|error| io::Error::other(explain(error))),
        }
    }
}

async fn exec(docker: &Docker, name: &str, options: CreateExecOptions<String>, tail: &mut Tail) -> Result<i32, Error> {
    let id = docker.create_exec(name, options).await?.id;
    if let StartExecResults::Attached { mut output, .. } = docker.start_exec(&id, None).await? {
        while let Some(piece) = output.next().await {
            tail.push(piece?.as_ref());
        }
    }
    loop {
        let exec = docker.inspect_exec(&id).await?;
        if exec.running != Some(true)
            && let Some(code) = exec.exit_code
        {
            return Ok(u8::try_from(code).unwrap_or(u8::MAX).into());
        }
        tokio::time::sleep(LOOK).await;
    }
}
