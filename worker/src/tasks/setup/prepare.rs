//! Checks that a specification can start on this worker, and provides its image to the engine.
//!
//! The task's current process keeps running meanwhile, so nothing here may write to the task's directory.

use super::spawn::{draft_plan, render_templates};
use super::{Context, render, secrets};
use crate::data_dir::create_private_dir;
use crate::tasks::guard::handle::LiveRun;
use crate::tasks::process::blocking;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::process::lifecycle::DesiredState;
use crate::tasks::runtimes::compose::Predecessor;
use crate::tasks::runtimes::error::SpawnError;
use crate::tasks::runtimes::plan::RunPlan;
use longshore_wire::data::DataNote;
use longshore_wire::task::TaskSpec;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tempfile::TempDir;

/// Linux reads this many bytes of a script to find its interpreter.
const MAX_SHEBANG_BYTES: u64 = 256;

/// Why a specification is not prepared.
#[derive(Debug)]
pub(crate) enum PrepareError {
    /// The task's secrets file lacks a value that the owner has sent.
    SecretsLost,
    /// The archive is corrupt or gone, and has been evicted from the cache.
    ArchiveLost,
    /// The specification cannot start, for the given reason.
    Failed(String),
}

/// Verifies the archive, renders the templates, checks the runtime, user, executable and ports, and provides the image.
/// Returns what the adoption of a hand-run project would change, if the task has found one.
pub(crate) async fn prepare(
    (spec, is_hand_run): (TaskSpec, bool),
    context: Arc<Context>,
    pull_progress: Arc<AtomicU64>,
) -> Result<Option<DataNote>, PrepareError> {
    let task_dir = context.data_dir.task_dir(&spec.task);
    let (plan, _rendered_files) = plan_for_check(spec, context).await?;
    if let Some(project) = &plan.project {
        let predecessor = match blocking(move || LiveRun::read(&task_dir)).await {
            _ if is_hand_run => Predecessor::HandRun,
            Ok(Some(run)) if run.plan.project.is_none() => Predecessor::Process,
            _ => Predecessor::Project,
        };
        return project.prepare(&plan, predecessor, &pull_progress).await.map_err(PrepareError::Failed);
    }
    if let Some(container) = &plan.container {
        container.prepare(&plan, &pull_progress).await.map_err(PrepareError::Failed)?;
    }
    Ok(None)
}

/// Whether a specification's templates render to values with this fingerprint.
pub(crate) async fn renders_to(spec: TaskSpec, fingerprint: longshore_wire::Digest, context: Arc<Context>) -> bool {
    let rendered = blocking(move || render_templates(&spec, &context).map_err(io::Error::other)).await;
    rendered.is_ok_and(|rendered| render::fingerprint(&rendered) == Some(fingerprint))
}

/// Builds the plan with which the specification would start, and checks its executable. Also returns the directory
/// of [`stage_files`].
pub(crate) async fn plan_for_check(
    spec: TaskSpec,
    context: Arc<Context>,
) -> Result<(RunPlan, Option<TempDir>), PrepareError> {
    if !context.archives.check(spec.digest).await && context.archives.find(spec.digest).is_none() {
        return Err(PrepareError::ArchiveLost);
    }
    context.runtimes.wait_for(&spec.runtime).await;
    context.services.wait_for_site(&spec).await.map_err(PrepareError::Failed)?;
    blocking(move || Ok(check_plan(spec, &context))).await.map_err(|error| PrepareError::Failed(error.to_string()))?
}

fn check_plan(mut spec: TaskSpec, context: &Context) -> Result<(RunPlan, Option<TempDir>), PrepareError> {
    if secrets::is_incomplete(&context.data_dir.task_dir(&spec.task), &spec) {
        return Err(PrepareError::SecretsLost);
    }
    // A named user needs the app's own, which is allocated only at the app's first start.
    if rustix::process::geteuid().is_root() && context.users.find(&spec.app).is_ok_and(|user| user.is_none()) {
        spec.settings.user.take_if(|name| context.allowed_users.contains(name));
    }
    let failed = |error: SpawnError| PrepareError::Failed(error.to_string());
    let rendered = render_templates(&spec, context).map_err(failed)?;
    let mut plan = draft_plan(&spec, context, &rendered, 0, DesiredState::default()).map_err(failed)?;
    if !plan.uses_engine() && lacks_executable(&plan.launch) {
        let error = io::Error::from(rustix::io::Errno::NOENT);
        return Err(PrepareError::Failed(plan.launch.describe_exec_error(&error)));
    }
    let runs_as_app_user = !plan.uses_engine() && spec.settings.user.is_none();
    let app_user = if runs_as_app_user { context.users.find(&spec.app).ok().flatten() } else { None };
    let uid = app_user.map(|user| user.0);
    context.services.check_next_ports(&spec, &plan.endpoints, uid).map_err(PrepareError::Failed)?;
    let files = stage_files(&mut plan, &rendered.files, context).map_err(|error| failed(error.into()))?;
    Ok((plan, files))
}

/// Compose reads rendered files while it checks a project, so it gets a temporary copy of the new ones.
fn stage_files(plan: &mut RunPlan, files: &BTreeMap<String, String>, context: &Context) -> io::Result<Option<TempDir>> {
    let variable = plan.launch.env.iter_mut().find(|(name, _)| name == "LONGSHORE_CONFIG");
    let (Some(_), Some((_, config_dir))) = (&plan.project, variable) else { return Ok(None) };
    create_private_dir(&context.data_dir.staging_dir())?;
    let dir = tempfile::tempdir_in(context.data_dir.staging_dir())?;
    render::write(dir.path(), files, None)?;
    *config_dir = dir.path().into();
    Ok(Some(dir))
}

/// Whether an installed executable, or the interpreter of a script in the archive, is missing on this machine.
fn lacks_executable(launch: &LaunchSpec) -> bool {
    if launch.is_installed {
        is_visibly_missing(&launch.program)
    } else {
        interpreter(&launch.program).is_some_and(|interpreter| is_visibly_missing(&interpreter))
    }
}

/// Returns the absolute path in the `#!` line of a script.
fn interpreter(script: &Path) -> Option<PathBuf> {
    let mut head = Vec::new();
    File::open(script).ok()?.take(MAX_SHEBANG_BYTES).read_to_end(&mut head).ok()?;
    let line = head.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    let word = line.split(|byte| matches!(byte, b' ' | b'\t')).find(|word| !word.is_empty())?;
    word.starts_with(b"/").then(|| OsStr::from_bytes(word).into())
}

/// Whether every user can see that a path does not exist. An app chooses the path, and must not learn from the worker
/// what a restricted directory contains.
fn is_visibly_missing(path: &Path) -> bool {
    let is_public = |dir: &Path| dir.canonicalize().is_ok_and(|dir| dir.ancestors().all(is_searchable_by_all));
    let mut existing_parents = path.ancestors().skip(1).filter(|dir| dir.symlink_metadata().is_ok());
    existing_parents.all(is_public) && path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn is_searchable_by_all(dir: &Path) -> bool {
    dir.metadata().is_ok_and(|metadata| metadata.mode() & 0o001 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn missing_interpreter_is_detected_except_in_a_restricted_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o700)).unwrap();
        let launch = LaunchSpec { program: dir.path().join("run.sh"), ..LaunchSpec::default() };
        let restricted = format!("#!{}/missing\n", dir.path().display());
        for (script, is_missing) in [
            ("#! /bin/sh -e\n", false),
            ("#!/bin/sh\r\n", true),
            ("#!/nonexistent/python3\n", true),
            ("no script", false),
            (&restricted, false),
        ] {
            fs::write(&launch.program, script).unwrap();
            assert_eq!(lacks_executable(&launch), is_missing, "{script:?}");
        }
    }
}
