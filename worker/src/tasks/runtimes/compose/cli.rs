//! Runs the Compose program for a project, and keeps secrets out of its messages.

use super::Project;
use super::error::ProjectError;
use super::model::{Model, Text};
use crate::tasks::process::Process;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::engine::RegistryLogin;
use crate::tasks::runtimes::plan::{RUN_ID_VAR, RunPlan};
use longshore_archive::compose::{ComposeError, Config, check, entries, project_dir};
use longshore_archive::interpolation::Values;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

/// `compose config` only reads files, unless they include remote ones.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(60);
/// A shorter part of a secret would match ordinary words.
const MIN_REDACTED_PART_BYTES: usize = 5;

impl Project {
    /// Returns the model of the project's files with this run's variables, and describes those that are not set.
    pub(super) async fn interpolate(&self, launch: &LaunchSpec) -> Result<(Model, Option<String>), ProjectError> {
        let print_model = |extra_variables: Vec<(String, String)>| async move {
            let mut command = self.config_command(launch);
            command.envs(extra_variables);
            print_config(command, String::new()).await
        };
        let mut config = print_model(Vec::new()).await.map_err(|error| ProjectError::Compose(error.to_string()))?;
        if !config.unset.is_empty() {
            config.forget_unused(&print_model(config.placeholders()).await);
            // Compose takes what follows a `$` in a rendered `env_file` for a name, but it may be part of a secret.
            let rendered = rendered_text(launch);
            if config.unset.iter().any(|name| rendered.contains(name)) {
                return Err(ProjectError::DollarInRenderedFile);
            }
        }
        let unset = config.describe_unset();
        Ok((Model::parse(config.model)?, unset))
    }

    /// Returns the model of the project's files with their variables left in it, and with all profiles.
    pub(super) async fn read_uninterpolated(&self, launch: &LaunchSpec) -> Result<Value, ProjectError> {
        let mut command = self.config_command(launch);
        command.args(["--no-interpolate", "--no-path-resolution"]);
        let config = print_config(command, String::new()).await;
        Ok(config.map_err(|error| ProjectError::Compose(error.to_string()))?.model)
    }

    /// Returns the model of other files than the app's. Compose has no variables but those of `dotenvs`, or of `dir`.
    pub(super) async fn read_foreign(&self, dir: &Path, files: &[&str], dotenvs: &[&str]) -> Option<Value> {
        let mut command: Command = self.compose.project_command(&self.name, dir, &basic_variables()).into();
        command.args(files.iter().map(|file| format!("--file={file}")));
        command.args(dotenvs.iter().map(|file| format!("--env-file={file}")));
        command.args(["--project-directory=.", "--profile=*"]).args(Config::args(&[]));
        Some(print_config(command, String::new()).await.ok()?.model)
    }

    /// Has Compose evaluate some files like `.env`, with `environment` as its own.
    pub(super) async fn evaluate(&self, dotenvs: &[PathBuf], environment: &Values) -> Result<Values, ProjectError> {
        let files = Vec::from_iter(dotenvs.iter().filter(|it| it.is_file()).map(|it| Text::from(it.as_path())));
        if files.is_empty() {
            return Ok(Values::new());
        }
        let mut command: Command = self.compose.project_command(&self.name, "/".as_ref(), &basic_variables()).into();
        command.envs(environment).args(["--env-file=/dev/null", "--file=-"]).args(Config::args(&[]));
        let input = json!({"services": {"probe": {"image": "probe", "env_file": files}}});
        // The error would quote a line of the file.
        let unreadable = |_| ProjectError::UnreadableDotenv(dotenvs[0].clone());
        let model = print_config(command, input.to_string()).await.map_err(unreadable)?.model;
        let value = |value: &Value| Some(Text::from(value.as_str()?.to_owned()).0);
        let defined = entries(&model["services"]["probe"]["environment"]);
        Ok(defined.filter_map(|(name, it)| Some((name.clone(), value(it)?))).collect())
    }

    /// Runs a Compose command on the adapted model. Dropping the future kills it.
    pub(super) async fn call(&self, plan: &RunPlan, model: &Model, args: &[&str]) -> Result<(), ProjectError> {
        let mut command = self.command(&plan.launch);
        command.arg("--project-directory").arg(Path::new(".").join(self.project_dir())).arg("--file=-").args(args);
        // Unlike the option, this variable is ignored by releases that lack it.
        command.env("COMPOSE_PROGRESS", "quiet").env(RUN_ID_VAR, &plan.id);
        // Every container of the project is the task's. Compose refuses `--remove-orphans` if `.env` sets this.
        command.env("COMPOSE_IGNORE_ORPHANS", "false");
        let input = serde_json::to_string(model).expect("a model has only strings as keys");
        check(run(command, input).await).map(drop).map_err(|error| ProjectError::Compose(error.to_string()))
    }

    /// Returns the directory of the first file, relative to the app.
    pub(super) fn project_dir(&self) -> &Path {
        project_dir(&self.files)
    }

    fn config_command(&self, launch: &LaunchSpec) -> Command {
        let mut command = self.command(launch);
        command.args(self.has_all_profiles.then_some("--profile=*")).args(Config::args(&self.files));
        command
    }

    fn command(&self, launch: &LaunchSpec) -> Command {
        let rendered = launch.variables.0.iter().filter(|(name, _)| !RegistryLogin::is_variable(name));
        let mut variables: Vec<(OsString, OsString)> =
            launch.env.iter().map(|(name, value)| (name.into(), value.clone())).collect();
        variables.extend(rendered.map(|(name, value)| (name.into(), value.into())));
        variables.push(("DOCKER_HOST".into(), format!("unix://{}", self.engine.socket).into()));
        self.compose.project_command(&self.name, &launch.dir, &variables).into()
    }

    /// Removes secrets from a message: Compose and the engine quote the values and the lines that they reject.
    pub(super) fn redact(&self, launch: &LaunchSpec, mut message: String) -> String {
        for name in &self.secret_variables {
            let Some(value) = launch.variables.0.get(name).filter(|value| !value.is_empty()) else { continue };
            let quoted = format!("{value:?}");
            let escaped = value.replace('$', "$$");
            // Ports and mounts are split at colons before they are quoted.
            let parts = value.split(':').filter(|part| part.len() >= MIN_REDACTED_PART_BYTES);
            for form in [value, &quoted[1..quoted.len() - 1], &escaped].into_iter().chain(parts) {
                message = message.replace(form, &format!("${{{name}}}"));
            }
        }
        // Users know a file by its path in the app, and not in the worker's cache.
        message = message.replace(&format!("{}/", launch.dir.display()), "./");
        if self.has_secrets { hide_lines(&rendered_text(launch), message) } else { message }
    }
}

async fn print_config(command: Command, input: String) -> Result<Config, ComposeError> {
    let output = timeout(CONFIG_TIMEOUT, run(command, input)).await;
    Config::parse(output.unwrap_or_else(|elapsed| Err(elapsed.into())))
}

/// Returns what the `docker` command needs to find Compose.
fn basic_variables() -> Vec<(OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME").collect()
}

/// Returns the lines of all rendered files.
pub(super) fn rendered_text(launch: &LaunchSpec) -> String {
    launch.path_in("LONGSHORE_CONFIG").map(read_files).unwrap_or_default()
}

fn read_files(path: &Path) -> String {
    std::fs::read_to_string(path)
        .unwrap_or_else(|_| crate::budget::list_dir(path).map(|child| read_files(&child) + "\n").collect())
}

/// Removes the lines of `rendered` and their values from a message.
fn hide_lines(rendered: &str, mut message: String) -> String {
    let parts = rendered.lines().flat_map(|line| std::iter::once(line).chain(line.split(['=', ':'])));
    for part in parts.map(str::trim).filter(|part| part.len() >= MIN_REDACTED_PART_BYTES) {
        let quoted = format!("{part:?}");
        message = message.replace(part, "***").replace(&quoted[1..quoted.len() - 1], "***");
    }
    message
}

/// Kills a process group when dropped: under `docker compose`, Compose is a child of the command.
struct KillOnDrop(Process);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill();
    }
}

async fn run(mut command: Command, input: String) -> io::Result<Output> {
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let _group = KillOnDrop(Process::from_child(&child));
    let stdin = child.stdin.take();
    // If Compose exits without reading, its own error says why.
    let write = async move { stdin?.write_all(input.as_bytes()).await.ok() };
    tokio::join!(write, child.wait_with_output()).1
}
