//! Runs commands on this machine as the worker's user. Only executables listed in `worker.exec` are allowed, and the
//! default is none.

use super::advice::configure_command;
use super::jobs::JobOutput;
use crate::download::Downloader;
use crate::fence::WorkerName;
use crate::tasks::{ExecGuard, ExecPlan, inherited_env};
use longshore_wire::job::{ExecInput, ExecRequest, JobRequest};
use longshore_wire::{Code, Failure, decode, shorten};
use rustix::fs::{MemfdFlags, memfd_create};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The `worker.exec` value that allows every executable.
const ALLOW_ANY: &str = "any";
/// Commands are truncated to this length in logs and errors.
pub(super) const MAX_LOGGED_COMMAND_BYTES: usize = 512;
/// The variables that a command gets in addition to a task's environment, each with its field index in passwd(5).
const USER_ENV_VARS: [(&str, usize); 4] = [("HOME", 5), ("USER", 0), ("LOGNAME", 0), ("SHELL", 6)];

/// Handles `longshore exec` requests.
pub(super) struct ExecHandler {
    pub(super) worker_name: WorkerName,
    /// The allowed executables, or [`ALLOW_ANY`].
    pub(super) allowed: Vec<String>,
    /// Large input is stored in an unnamed temporary file in this directory.
    pub(super) data_dir: PathBuf,
    pub(super) downloader: Downloader,
    /// Cancelled when the worker stops, in which case running commands are left for the next worker process.
    pub(super) worker_stop: CancellationToken,
}

impl ExecHandler {
    /// Starts a command under a guard process, which produces the response from then on.
    pub(super) async fn run(&self, request: &JobRequest, output: &JobOutput) -> Result<(), Failure> {
        let started_at = Instant::now();
        let ExecRequest { command, input, tail_only } =
            decode(&request.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let Some(executable) = command.first() else {
            return Err(Failure::new(Code::Invalid, "cannot execute an empty command"));
        };
        let allowed = self.check_allowed(executable);
        let who = &request.caller;
        let logged_command = shorten(command.join(" "), MAX_LOGGED_COMMAND_BYTES);
        tracing::info!(target: "longshore::audit", who, command = logged_command, allowed = allowed.is_ok(), "audit: exec");
        allowed?;

        let input = match input {
            Some(input) => Some(self.receive_input(input).await?),
            None => None,
        };
        let plan = ExecPlan {
            job: output.job_id,
            worker: &self.worker_name.to_string(),
            command: &command,
            env: environment(),
            input,
            tail_only,
            timeout: Duration::from_millis(request.timeout_ms),
            elapsed: started_at.elapsed(),
        };
        output.delegate_to_guard(ExecGuard::start(plan, self.worker_stop.clone())?).await;
        Ok(())
    }

    /// Receives all input before the command starts, so that a lost connection cannot be mistaken for end of input.
    async fn receive_input(&self, input: ExecInput) -> Result<File, Failure> {
        let store_failure =
            |error: io::Error| Failure::new(Code::Internal, format!("cannot store the command's input: {error}"));
        let mut file = match input {
            ExecInput::Inline(bytes) => create_memfd(&bytes).map_err(store_failure)?,
            ExecInput::File { content, size } => {
                let file = tempfile::tempfile_in(&self.data_dir).map_err(store_failure)?;
                self.downloader.download_and_verify(content, size, &file).await?;
                file
            }
        };
        file.rewind().map_err(store_failure)?;
        Ok(file)
    }

    /// Fails unless the `worker.exec` setting allows this executable.
    fn check_allowed(&self, executable: &str) -> Result<(), Failure> {
        if self.allowed.iter().any(|allowed| allowed == ALLOW_ANY || allowed == executable) {
            return Ok(());
        }
        let name = &self.worker_name;
        let allowed = [self.allowed.as_slice(), &[shorten(executable.to_owned(), MAX_LOGGED_COMMAND_BYTES)]].concat();
        let command = configure_command(name, "worker.exec", &allowed);
        let message = format!(
            "worker '{name}' does not allow this command; allow it with {command}, or all with worker.exec=any"
        );
        Err(Failure::new(Code::Forbidden, message))
    }
}

/// Creates an anonymous in-memory file that contains `bytes`.
fn create_memfd(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("stdin", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    Ok(file)
}

/// Builds a command's environment. systemd sets the user variables only for units with `User=`, so any that the worker
/// lacks are read from `/etc/passwd`.
pub(super) fn environment() -> Vec<(String, OsString)> {
    let passwd = String::from_utf8_lossy(&std::fs::read("/etc/passwd").unwrap_or_default()).into_owned();
    let uid = rustix::process::geteuid().as_raw().to_string();
    let entry = passwd.lines().find(|line| line.split(':').nth(2) == Some(&uid));
    let user_vars = USER_ENV_VARS.into_iter().filter_map(|(name, field)| {
        let value = std::env::var_os(name).or_else(|| Some(entry?.split(':').nth(field)?.into()))?;
        Some((name.to_owned(), value))
    });
    inherited_env().into_iter().chain(user_vars).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::background::Background;
    use crate::handlers::jobs::Jobs;
    use crate::testing::eventually;
    use longshore_wire::job::{ExecOutput, ResponsePart};
    use longshore_wire::{RequestId, decode_all, encode};
    use std::sync::Arc;

    /// Runs a command to completion. Returns its stdout, stderr and exit code.
    async fn exec(allowed: &[&str], command: &[&str], timeout: Duration) -> Result<(String, String, i32), Failure> {
        let allowed = allowed.iter().map(ToString::to_string).collect();
        let exec = ExecHandler {
            worker_name: "w1".into(),
            allowed,
            data_dir: PathBuf::new(),
            downloader: Downloader::new(
                Default::default(),
                &crate::budget::Budget::new("".as_ref()),
                tokio::sync::watch::channel(Err(String::new())).1,
                None,
            ),
            worker_stop: CancellationToken::new(),
        };
        let command = command.iter().map(ToString::to_string).collect();
        let body = encode(&ExecRequest { command, input: None, tail_only: false });
        let timeout_ms = timeout.as_millis().try_into().unwrap();
        let request = JobRequest {
            id: None,
            service: String::new(),
            body,
            caller: "test".into(),
            timeout_ms,
            disconnect_grace_ms: 0,
            max_part_bytes: 0,
        };
        let jobs = Arc::new(Jobs::new(RequestId::default(), Background::default()));
        let work = |output| async move { exec.run(&request, &output).await };
        let job = jobs.start(ulid::Ulid::generate().into(), timeout, work).unwrap();
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut code = None;
        for number in 0.. {
            let (bytes, is_last) = match job.part(number, 4096).await {
                ResponsePart::More(bytes) => (bytes, false),
                ResponsePart::Last(bytes) => (bytes, true),
                ResponsePart::Failed(failure) => return Err(failure),
                other => panic!("{other:?}"),
            };
            for chunk in decode_all(&bytes).unwrap() {
                match chunk {
                    ExecOutput::Stdout(bytes) => out.extend(bytes),
                    ExecOutput::Stderr(bytes) => err.extend(bytes),
                    ExecOutput::Exit(exit_code) => code = Some(exit_code),
                }
            }
            if is_last {
                break;
            }
        }
        Ok((String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap(), code.unwrap()))
    }

    /// A command timeout that is long enough never to expire in a test.
    const LONG_TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn output_and_exit_code_are_returned() {
        let script = "echo out; echo err >&2; printf 'no newline'; exit 3";
        let result = exec(&["any"], &["sh", "-c", script], LONG_TIMEOUT).await.unwrap();
        assert_eq!(result, ("out\nno newline".into(), "err\n".into(), 3));
        let long = "é".repeat(50_000);
        let result = exec(&["printf"], &["printf", "%s", &long], LONG_TIMEOUT).await.unwrap();
        assert_eq!(result, (long, String::new(), 0));
        // A process that has left the group keeps the pipe open.
        let result = exec(&["any"], &["sh", "-c", "setsid sleep 3 & echo done"], LONG_TIMEOUT).await.unwrap();
        assert_eq!(result.0, "done\n");
    }

    #[tokio::test]
    async fn command_gets_sigterm_on_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cleaned");
        let script = "trap 'sleep 1; echo bye; touch $0' TERM; sleep 1000 & wait";
        let result = exec(&["any"], &["sh", "-c", script, file.to_str().unwrap()], Duration::from_secs(3)).await;
        assert_eq!(result.unwrap_err().code, Code::Timeout);
        eventually("the SIGTERM handler to run", || file.exists().then_some(())).await;
    }

    #[tokio::test]
    async fn only_detached_processes_outlive_the_command_and_can_still_write() {
        let dir = tempfile::tempdir().unwrap();
        let script = "cd $0; for _ in $(seq 600); do [ -e go ] && echo late && exec touch lived; sleep 0.1; done";
        exec(&["any"], &["setsid", "sh", "-c", script, dir.path().to_str().unwrap()], LONG_TIMEOUT).await.unwrap();
        let (pid, ..) = exec(&["any"], &["sh", "-c", "sleep 1000 & echo $!"], LONG_TIMEOUT).await.unwrap();
        assert_eq!(std::fs::read(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default(), b"");
        std::fs::write(dir.path().join("go"), "").unwrap();
        eventually("the detached process", || dir.path().join("lived").exists().then_some(())).await;
    }

    #[tokio::test]
    async fn forbidden_missing_and_oversized_commands_fail_with_clear_errors() {
        let forbidden = exec(&["uptime"], &["sh", "-c", "true"], LONG_TIMEOUT).await.unwrap_err();
        assert!(
            forbidden.code == Code::Forbidden && forbidden.message.contains("worker.exec=uptime,sh"),
            "{forbidden}"
        );
        let missing = exec(&["any"], &["no-such-program"], LONG_TIMEOUT).await.unwrap_err();
        assert!(missing.code == Code::NotFound && missing.message.contains("'no-such-program'"), "{missing}");
        let long = "x".repeat(900_000);
        assert_eq!(exec(&["any"], &["echo", &long], LONG_TIMEOUT).await.unwrap_err().code, Code::TooLarge);
    }

    #[tokio::test]
    async fn timeout_kills_the_whole_process_group() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pids");
        let script = format!("trap '' TERM; sleep 1000 & echo $! $$ >{0}.new; mv {0}.new {0}; wait", file.display());
        let result = exec(&["any"], &["sh", "-c", &script], Duration::from_secs(3)).await.unwrap_err();
        assert_eq!(result.code, Code::Timeout);
        let pids = std::fs::read_to_string(file).unwrap();
        for pid in pids.split_whitespace() {
            // The command line is empty once the process has exited, even if it has not been reaped.
            let command = || std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            eventually("the process to exit", || command().is_empty().then_some(())).await;
        }
    }
}
