//! Runs Docker Compose, for packing and for workers. Longshore does not evaluate its files: it reads the model that
//! `compose config` prints as JSON.

pub mod attributes;

use crate::site::SITE_FILE;
use longshore_wire::app::FileEntry;
use longshore_wire::version::ImageDigests;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};

/// Where an archive has the images that packing has built or pulled.
pub const IMAGES_DIR: &str = ".longshore-images/";
/// Separates the path of a site's image from its `NAME@DIGEST`, in the path of a link to it. The manifest names only the
/// images of all sites, because a change there concerns every task.
pub(crate) const REFERENCE_INFIX: &str = ".reference/";
/// Continues a sentence about a service that has the key `provider`.
pub const PROVIDER_REFUSAL: &str = "has a `provider`, which a worker cannot supervise; run it as a container";
/// The files of which Compose reads the first, unless it is given any.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The files of which it then merges the first.
const DEFAULT_OVERRIDE_FILES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// Compose reports an unset variable only by a warning, in which this follows the quoted name, and then exits with 0.
const UNSET_VARIABLE_WARNING: &str = " variable is not set";
/// An unset variable is probed with a rare number, because that is also valid as a port or a size.
const FIRST_PLACEHOLDER: u32 = 64_871;
/// How many lines of Compose's stderr an error quotes.
const MAX_ERROR_LINES: usize = 3;

/// An installation of Docker Compose 2.26 or later.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Compose {
    program: String,
    args: Vec<String>,
    /// The directory in which the `docker` command finds the user's plugins.
    config_dir: Option<PathBuf>,
}

/// The output of a `compose config` that has succeeded.
pub struct Config {
    /// If it is interpolated it may hold secrets, and has `$$` for each `$`, so that Compose can read it again.
    pub model: Value,
    /// The variables that Compose has replaced by nothing.
    pub unset: Vec<String>,
}

/// Why Docker Compose cannot be used, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum ComposeError {
    #[error(
        "Docker Compose is not installed: neither `docker compose` nor `docker-compose` works; install 2.26 or later"
    )]
    NotInstalled,
    #[error("Docker Compose {0} is too old; install 2.26 or later")]
    TooOld(String),
    #[error("cannot run Docker Compose: {0}")]
    Spawn(io::Error),
    /// The end of its stderr, which may quote the value of a variable.
    #[error("{0}")]
    Stderr(String),
    /// It has failed without stating a cause.
    #[error("Docker Compose failed ({0})")]
    Exit(ExitStatus),
    #[error("Docker Compose printed no JSON")]
    NoJson,
    #[error(
        "the Compose file uses variables that are not set: {}; set each in .env or in the flow's `env`, or give it a default such as ${{{example}:-}}",
        names.join(", ")
    )]
    Unset { names: Vec<String>, example: String },
}

impl Compose {
    /// Finds the plugin of the `docker` command, or else the standalone binary. Blocks.
    ///
    /// # Errors
    /// Fails if Compose is missing or outdated.
    pub fn find() -> Result<Self, ComposeError> {
        // Like `docker`, this falls back to the user database: systemd sets no `HOME` for root.
        let in_home = || std::env::home_dir().map(|home| home.join(".docker"));
        let config_dir = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from).or_else(in_home);
        let mut error = ComposeError::NotInstalled;
        for (name, args) in [("docker", vec!["compose".to_owned()]), ("docker-compose", Vec::new())] {
            let Some(program) = find_on_path(name) else { continue };
            let compose = Self { program, args, config_dir: config_dir.clone() };
            let Ok(output) = check(compose.command().args(["version", "--short"]).output()) else { continue };
            let version = String::from_utf8_lossy(&output.stdout);
            if !is_too_old(&version) {
                return Ok(compose);
            }
            error = ComposeError::TooOld(version.trim().to_owned());
        }
        Err(error)
    }

    /// Builds a command for the project `name` in `dir`. `variables` are its whole environment.
    pub fn project_command(&self, name: &str, dir: &Path, variables: &[(OsString, OsString)]) -> Command {
        let mut command = self.command();
        command.env_clear().envs(variables.iter().cloned()).env("PWD", dir).current_dir(dir);
        command.envs(self.config_dir.iter().map(|dir| ("DOCKER_CONFIG", dir)));
        command.args(["--ansi", "never", "--project-name", name]);
        command
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.args).stdin(Stdio::null());
        command
    }
}

impl Config {
    /// Returns the arguments that print the model of these files, or of the default ones.
    pub fn args(files: &[String]) -> Vec<String> {
        let files = files.iter().map(|file| format!("--file=./{file}"));
        files.chain(["config", "--format", "json"].map(str::to_owned)).collect()
    }

    /// Reads the output of a command with [`Config::args`].
    ///
    /// # Errors
    /// As [`check`], and if the output is not JSON.
    pub fn parse(output: io::Result<Output>) -> Result<Self, ComposeError> {
        let output = check(output)?;
        let model = serde_json::from_slice(&output.stdout).map_err(|_| ComposeError::NoJson)?;
        let mut unset = Vec::new();
        for line in String::from_utf8_lossy(&output.stderr).lines() {
            if let Some((head, _)) = line.split_once(UNSET_VARIABLE_WARNING)
                && let Some(name) = head.rsplit(['"', '\\']).find(|word| !word.is_empty())
                && !unset.iter().any(|known| known == name)
            {
                unset.push(name.to_owned());
            }
        }
        Ok(Self { model, unset })
    }

    /// Returns a value for each unset variable, for [`Config::forget_unused`].
    pub fn placeholders(&self) -> Vec<(String, String)> {
        self.unset.iter().cloned().zip((FIRST_PLACEHOLDER..).map(|number| number.to_string())).collect()
    }

    /// Forgets the unset variables that have no effect: Compose 2 also warns of `B` in `${A:-${B}}` while `A` is set.
    /// `probe` is the result of the same command with [`Config::placeholders`]. If it has failed, one has an effect.
    pub fn forget_unused(&mut self, probe: &Result<Self, ComposeError>) {
        if let Ok(probe) = probe {
            let model = probe.model.to_string();
            let used = self.placeholders().into_iter().filter(|(_, placeholder)| model.contains(placeholder));
            self.unset = used.map(|(name, _)| name).collect();
        }
    }

    /// Describes the unset variables, if there are any.
    pub fn describe_unset(&self) -> Option<String> {
        self.check_set().err().map(|error| error.to_string())
    }

    /// Fails if a variable is unset.
    pub(crate) fn check_set(&self) -> Result<(), ComposeError> {
        let Some(first) = self.unset.first() else { return Ok(()) };
        Err(ComposeError::Unset { names: self.unset.clone(), example: first.clone() })
    }
}

/// Returns the output of a Compose command if it has succeeded.
///
/// # Errors
/// Returns the end of its stderr, where Compose states the cause.
pub fn check(output: io::Result<Output>) -> Result<Output, ComposeError> {
    let output = output.map_err(ComposeError::Spawn)?;
    if output.status.success() {
        return Ok(output);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    // Warnings are in the logfmt format.
    let lines: Vec<_> =
        stderr.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("time=")).collect();
    match lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("; ") {
        cause if cause.is_empty() => Err(ComposeError::Exit(output.status)),
        cause => Err(ComposeError::Stderr(cause)),
    }
}

/// Whether Compose would find a file in this directory.
pub fn has_default_file(dir: &Path) -> bool {
    DEFAULT_FILES.iter().any(|name| dir.join(name).is_file())
}

/// Returns the files that Compose may read from a project's directory without being told to.
pub(crate) fn default_files() -> impl Iterator<Item = String> {
    DEFAULT_FILES.into_iter().chain(DEFAULT_OVERRIDE_FILES).map(str::to_owned)
}

/// Returns the flow's `compose` setting, or else the files that Compose would find in `dir` by itself. Blocks.
pub(crate) fn explicit_files(dir: &Path, named: &[String]) -> Vec<String> {
    if !named.is_empty() {
        return named.to_vec();
    }
    let first = |names: [&str; 4]| names.into_iter().find(|name| dir.join(name).is_file()).map(str::to_owned);
    first(DEFAULT_FILES).into_iter().chain(first(DEFAULT_OVERRIDE_FILES)).collect()
}

/// Returns the directory of the first file, relative to the app. Compose reads `.env` there, and resolves paths from there.
pub fn project_dir(files: &[String]) -> &Path {
    files.first().and_then(|file| Path::new(file).parent()).unwrap_or(Path::new(""))
}

/// Iterates over a service's `environment` or `labels`, which are still a list in a model that is not interpolated.
pub fn pairs(list_or_map: &Value) -> impl Iterator<Item = (&str, Option<&str>)> {
    let listed = items(list_or_map).iter().filter_map(Value::as_str);
    let listed = listed.map(|item| item.split_once('=').map_or((item, None), |(name, value)| (name, Some(value))));
    // A number or a boolean has no variables, which is all that the callers look for.
    listed.chain(
        entries(list_or_map).map(|(name, it)| (name.as_str(), (!it.is_null()).then(|| it.as_str().unwrap_or("")))),
    )
}

/// Returns the Compose files of a site's view of the app, for [`Config::args`]. Blocks.
pub fn files_of_site(view: &Path, named: &[String]) -> Vec<String> {
    if !view.join(SITE_FILE).is_file() {
        return named.to_vec();
    }
    let mut files = explicit_files(view, named);
    files.push(SITE_FILE.to_owned());
    files
}

/// Whether a `pull_policy` resolves the tag anew for each version. By default, Compose pulls only what is missing.
pub fn follows_tag(policy: &str) -> bool {
    matches!(policy, "always" | "refresh" | "daily" | "weekly") || policy.starts_with("every_")
}

/// Returns the archive path of a service's image. For an image that only one site has, `service` is `DIR/SERVICE`.
pub fn image_path(flow: &str, service: &str) -> String {
    format!("{IMAGES_DIR}{flow}/{service}.tar")
}

/// Returns the digests of an archive's image files, by flow.
pub fn image_digests(files: &[FileEntry]) -> BTreeMap<String, ImageDigests> {
    let images = files.iter().filter(|file| file.path.starts_with(IMAGES_DIR));
    let by_path: HashMap<&str, &FileEntry> = images.map(|file| (file.path.as_str(), file)).collect();
    let mut digests = BTreeMap::<String, ImageDigests>::new();
    for path in by_path.keys() {
        if let Some((flow, service)) = path[IMAGES_DIR.len()..].strip_suffix(".tar").and_then(|it| it.split_once('/'))
            && let Some(file) = crate::link::resolve(&by_path, path).and_then(|path| by_path.get(&*path).copied())
        {
            digests.entry(flow.to_owned()).or_default().insert(service.to_owned(), file.sha256.to_string());
        }
    }
    digests
}

/// Whether a path of the machine is the system's, such as Docker's socket, and so holds no data of a project.
pub fn is_system_path(path: &Path) -> bool {
    ["/dev", "/etc/localtime", "/etc/timezone", "/proc", "/run", "/sys", "/tmp/.X11-unix", "/var/run"]
        .iter()
        .any(|dir| path.starts_with(dir))
}

/// Returns the entries of a map in a model. An absent one has none.
pub fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flat_map(Map::iter)
}

/// Returns the items of a list in a model. An absent one has none.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Earlier releases cannot print every model as JSON, with and without interpolation. Some builds have no number.
fn is_too_old(version: &str) -> bool {
    let mut numbers = version.trim().trim_start_matches('v').split('.').map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < (2, 26))
}

/// Resolves a command now, because a flow's variables may replace `PATH`.
fn find_on_path(name: &str) -> Option<String> {
    let dirs = std::env::var_os("PATH")?;
    let path = std::env::split_paths(&dirs).map(|dir| dir.join(name)).find(|path| path.is_file())?;
    std::path::absolute(path).ok()?.into_os_string().into_string().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn releases_before_2_26_are_too_old() {
        let versions = ["1.29.2\n", "v2.25.0", "2.26.1-4", "5.5.0", "dev"];
        assert_eq!(versions.map(super::is_too_old), [true, true, false, false, false]);
    }
}
