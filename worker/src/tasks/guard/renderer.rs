//! Renders templates in a child process, so that no template can hang or crash the worker.
//!
//! The child's stdin is a socket, which carries the job and then the result. Both may contain secrets.

use super::{RENDER_SUBCOMMAND, self_command};
use longshore_archive::template::{Inputs, Rendered, TemplateError, Templates};
use longshore_wire::Runtime;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::TaskSpec;
use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};
use serde::{Deserialize, Serialize};
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

/// The CPU time limit of the process that renders templates. It is more than a slow machine needs to reach the template
/// engine's instruction limit.
const CPU_LIMIT_SECS: u64 = 2;
/// The memory limit of the process that renders templates. It covers the engine's stack, the allocations that its
/// instruction limit allows, and the binary itself.
const MEMORY_LIMIT_BYTES: u64 = 512 << 20;
/// The wall-clock limit, for a child that gets no CPU or waits for the disk. The supervisor is blocked in the meantime,
/// so this is well below the length of a lease.
const RENDER_TIMEOUT: Duration = Duration::from_secs(10);

/// A request to render the templates of a task whose archive is unpacked in `dir`.
#[derive(Serialize, Deserialize)]
pub(crate) struct RenderJob {
    pub(crate) dir: PathBuf,
    pub(crate) spec: TaskSpec,
    /// The values that the templates can refer to, such as labels and secrets.
    pub(crate) inputs: Inputs,
}

impl RenderJob {
    /// Renders the templates in a child process. An error is a message for the user. Blocks.
    pub(crate) fn run(&self) -> Result<Rendered, String> {
        if self.templates().is_empty() {
            return Ok(Rendered::default());
        }
        let response = self.run_in_child().map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                format!("rendering the templates timed out after {} s", RENDER_TIMEOUT.as_secs())
            }
            _ => format!("cannot render the templates: {error}"),
        })?;
        let result: Result<Rendered, TemplateError> = serde_json::from_slice(&response).map_err(|_| {
            format!("rendering failed: the templates need more than {CPU_LIMIT_SECS} s of CPU time, or too much memory")
        })?;
        result.map_err(|error| error.to_string())
    }

    /// Sends this job to a new renderer process, and returns its serialized response.
    fn run_in_child(&self) -> io::Result<Vec<u8>> {
        let (mut socket, input) = UnixStream::pair()?;
        socket.set_read_timeout(Some(RENDER_TIMEOUT))?;
        socket.set_write_timeout(Some(RENDER_TIMEOUT))?;
        let job = serde_json::to_vec(self)?;
        let mut response = Vec::new();
        let mut child = self_command(RENDER_SUBCOMMAND, &self.dir)
            .stdin(OwnedFd::from(input))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let sent = socket.write_all(&job).and_then(|()| socket.shutdown(Shutdown::Write));
        let received = sent.and_then(|()| socket.read_to_end(&mut response));
        child.kill()?;
        child.wait()?;
        received.map(|_| response)
    }

    fn templates(&self) -> Templates<'_> {
        let TaskSpec {
            flow,
            runtime,
            settings: TaskSettings { entry, env, files, health, syntax_level, serves, adopt, .. },
            ..
        } = &self.spec;
        let program = if *runtime == Runtime::Exec { entry.first().map(String::as_str) } else { None };
        let probe = health.as_ref().map(|health| &health.probe);
        Templates {
            dir: &self.dir,
            flow,
            executable: program,
            probe,
            env,
            files,
            serves,
            adopt: adopt.as_deref(),
            syntax_level: *syntax_level,
        }
    }
}

/// The entry point of the child process that renders a task's templates.
pub(super) fn serve() -> io::Result<()> {
    // A core dump would contain the secrets.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    for (resource, limit) in [(Resource::Cpu, CPU_LIMIT_SECS), (Resource::Data, MEMORY_LIMIT_BYTES)] {
        // This fails only if the limit is already lower.
        let _ = setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) });
    }
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let job: RenderJob = serde_json::from_reader(BufReader::new(&socket))?;
    socket.write_all(&serde_json::to_vec(&job.templates().render(&job.inputs))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders `source` as the template of an environment variable, in a child process.
    fn render(source: String) -> Result<String, String> {
        let mut spec = crate::testing::spec("t-1", &["./run.sh"]);
        spec.settings.env.insert("A".to_owned(), source);
        let job = RenderJob { dir: "/nonexistent".into(), spec, inputs: Inputs::default() };
        job.run().map(|rendered| rendered.env["A"].clone())
    }

    /// A template that uses much CPU time without reaching the engine's instruction limit is killed.
    #[test]
    fn expensive_template_that_uses_no_fuel_is_killed() {
        assert_eq!(render("{{ 1 + 1 }}".to_owned()).as_deref(), Ok("2"));
        let doubled = "{% set a = [a, a] %}{% set b = [b, b] %}".repeat(60);
        let error = render(format!("{{% set a = [1] %}}{{% set b = [1] %}}{doubled}{{{{ a == b }}}}")).unwrap_err();
        assert!(error.contains("templates"), "{error}");
    }
}
