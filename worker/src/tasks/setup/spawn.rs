//! Turns a task's specification into a process that can be started: its paths, Unix user and environment.
//!
//! The process inherits only `PATH`, the locale and the time zone. Tokens and passwords in the worker's environment
//! must not reach tasks.

use super::render::{self, FileOwner};
use super::{Context, secrets};
use crate::services::{RunEndpoints, address_variable};
use crate::tasks::archives::site_view;
use crate::tasks::data::workload::Workload;
use crate::tasks::logs::journal::JournalFields;
use crate::tasks::process::account::Account;
use crate::tasks::process::bind_mounts::BindMounts;
use crate::tasks::process::cgroup::Cgroup;
use crate::tasks::process::inherited_env;
use crate::tasks::process::launch_spec::{DATA_FROM_VAR, LaunchSpec, RenderedEnv};
use crate::tasks::process::lifecycle::{DesiredState, stop_timeout_ms};
use crate::tasks::runtimes::docker::Container;
use crate::tasks::runtimes::engine::{PinClient, RegistryLogin};
use crate::tasks::runtimes::error::SpawnError;
use crate::tasks::runtimes::exec::{resolve_in_archive, set_entry};
use crate::tasks::runtimes::plan::{PauseMode, RunPlan};
use crate::users::{AppUser, UnixIdentity};
use longshore_archive::template::Rendered;
use longshore_wire::TaskId;
use longshore_wire::app::check_name;
use longshore_wire::secret::split_declared;
use longshore_wire::task::TaskSpec;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use ulid::Ulid;

/// Renders a task's templates with its labels and the stored secrets. Blocks.
pub(crate) fn render_templates(spec: &TaskSpec, context: &Context) -> Result<Rendered, SpawnError> {
    render::render(spec, context, secrets::values(&context.data_dir.task_dir(&spec.task), spec)?)
}

/// Builds a task's user, working directory and complete environment, but leaves the executable unset.
/// [`LaunchSpec::apply_to`] applies the result to a command. Blocks.
pub(crate) fn task_launch_spec(
    spec: &TaskSpec,
    context: &Context,
    rendered: &Rendered,
) -> Result<LaunchSpec, SpawnError> {
    let user = context.users.find(&spec.app)?;
    let mut launch = base_launch_spec(&Workload::from(spec), context, user)?;
    if let Some(site_dir) = &rendered.site_dir {
        launch.dir = site_view(&launch.dir, spec, site_dir);
    }
    if let Some(name) = &spec.settings.user {
        let app_user = match user {
            Some(app_user) if context.allowed_users.contains(name) => app_user,
            _ => return Err(SpawnError::UserNotAllowed(name.clone())),
        };
        launch.user = Some(UnixIdentity::for_named_user(name, app_user)?);
        launch.account = None;
    }
    let partitions: Vec<_> = spec.partitions.keys().map(ToString::to_string).collect();
    let longshore_vars: [(&str, OsString); 8] = [
        ("SOCKET", context.sockets.socket_dir().app_socket_path(&spec.task).into()),
        ("ARGS", serde_json::to_string(&spec.args).expect("task arguments always serialize to JSON").into()),
        ("FLOW", (&spec.flow).into()),
        ("INSTANCE", (&spec.instance).into()),
        ("TASK", spec.task.as_str().into()),
        ("PARTITIONS", partitions.join(",").into()),
        ("STOP_TIMEOUT_MS", crate::tasks::process::lifecycle::stop_timeout_ms(spec).to_string().into()),
        ("LEASE", spec.revision.to_string().into()),
    ];
    launch.env.extend(longshore_vars.map(|(name, value)| (format!("LONGSHORE_{name}"), value)));
    if !spec.settings.files.is_empty() {
        launch.env.push(("LONGSHORE_CONFIG".to_owned(), render::files_dir(spec, context).into()));
    }
    if let Some(source) = &spec.settings.data_from {
        launch.env.push((DATA_FROM_VAR.to_owned(), source_dir(spec, source, context)?.into()));
    }
    for (name, address) in service_addresses(spec, context)? {
        launch.env.push((address_variable(&name), address.to_string().into()));
    }
    launch.variables = RenderedEnv(rendered.env.clone());
    Ok(launch)
}

/// Returns the data directory of the app's instance `source` on this worker. It may not exist yet.
fn source_dir(spec: &TaskSpec, source: &str, context: &Context) -> Result<PathBuf, SpawnError> {
    check_name("instance", source).map_err(io::Error::other)?;
    let short_id = spec.task.as_str().rsplit('-').next().unwrap_or_default();
    Ok(context.data_dir.task_data_dir(&TaskId(format!("{source}-{short_id}")), &spec.app))
}

/// Returns the address at which a task's processes reach each service that it uses. Blocks.
pub(crate) fn service_addresses(
    spec: &TaskSpec,
    context: &Context,
) -> Result<BTreeMap<String, SocketAddr>, SpawnError> {
    let mut addresses = context.services.addresses(spec).map_err(SpawnError::Service)?;
    if !addresses.is_empty()
        && let Some(gateway) = context.runtimes.gateway(spec)?
    {
        addresses.values_mut().for_each(|address| address.set_ip(gateway));
    }
    Ok(addresses)
}

/// Builds the plan for the guard of a task's next run, and writes the task's rendered files. Blocks.
/// Also returns the warning about the templates, if there is one.
pub(crate) fn build_plan(
    spec: &TaskSpec,
    context: &Context,
    run: u32,
    desired: DesiredState,
) -> Result<(RunPlan, Option<String>), SpawnError> {
    let rendered = render_templates(spec, context)?;
    let plan = draft_plan(spec, context, &rendered, run, desired)?;
    let file_owner =
        plan.user().zip(context.users.find(&spec.app)?).map(|(user, group)| FileOwner { uid: user.uid, group });
    let config_dir = render::config_dir(spec, context);
    if plan.project.is_some() {
        render::write_for_project(&config_dir, &rendered.files)?;
    } else {
        render::write(&config_dir, &rendered.files, file_owner)?;
    }
    Ok((plan, rendered.warning))
}

/// Builds the plan of a run without writing to the task's directory. Blocks.
pub(crate) fn draft_plan(
    spec: &TaskSpec,
    context: &Context,
    rendered: &Rendered,
    run: u32,
    desired: DesiredState,
) -> Result<RunPlan, SpawnError> {
    let launch = task_launch_spec(spec, context, rendered)?;
    let id = format!("{}-{}", spec.task, Ulid::generate());
    let addresses = context.services.addresses(spec).map_err(SpawnError::Service)?;
    let uses = addresses.into_iter().map(|(name, address)| (name, address.port())).collect();
    let mut plan = RunPlan {
        cgroup: Cgroup::for_run(&id),
        id,
        run,
        title: format!("{}/{}, version {}", spec.app, spec.flow, spec.version),
        launch,
        container: None,
        project: None,
        image_pins: None,
        limits: spec.settings.limits.clone(),
        soft_open_files: *crate::descriptors::ORIGINAL_SOFT_LIMIT,
        pause: PauseMode::Stop,
        cleanup: Vec::new(),
        stop_signal: spec.settings.stop_signal,
        stop_timeout_ms: Some(stop_timeout_ms(spec)),
        rendered: render::fingerprint(rendered),
        endpoints: RunEndpoints { serves: rendered.ports.clone(), uses },
        journal: context.journal.then(|| JournalFields {
            app: spec.app.clone(),
            instance: spec.instance.clone(),
            task: spec.task.to_string(),
        }),
        desired,
    };
    let mut spec = spec.clone();
    if let Some(template) = spec.settings.entry.first_mut()
        && let Some(program) = &rendered.program
    {
        template.clone_from(program);
    }
    context.runtimes.complete_plan(&spec, &mut plan)?;
    if let Some(project) = &mut plan.project {
        project.dir = context.data_dir.task_dir(&spec.task);
        project.adopt.clone_from(&rendered.adopt);
        project.is_temporary = context.is_temporary;
        project.site_dir.clone_from(&rendered.site_dir);
        project.needs_site_dir = spec.settings.needs_site_dir();
        project.uplink = context.uplink_addresses.list();
    }
    if plan.uses_engine() {
        add_logins(&spec, context, &mut plan.launch)?;
        let previous = context.data.lineage(&spec).ok().flatten().map(|lineage| lineage.last_run.digest);
        plan.image_pins = Some(PinClient {
            socket: context.sockets.socket_dir().worker_socket_path().display().to_string(),
            task: spec.task.clone(),
            archive: spec.digest,
            previous,
            adopts: rendered.adopt.is_some() && previous.is_none_or(|previous| previous == spec.digest),
            pulls: spec.settings.pulls.clone(),
        });
    }
    plan.launch.bind_mounts = bind_mounts_for(&plan.launch, context);
    Ok(plan)
}

/// Passes the flow's registry logins to the launcher. Blocks.
fn add_logins(spec: &TaskSpec, context: &Context, launch: &mut LaunchSpec) -> Result<(), SpawnError> {
    let by_host = spec.settings.registry_logins.iter().map(|(host, name)| (Some(host.as_str()), name));
    for (host, name) in by_host.chain(spec.settings.registry_login.iter().map(|name| (None, name))) {
        let value = secrets::values(&context.data_dir.task_dir(&spec.task), spec)?.remove(name).unwrap_or_default();
        let (app, name) = split_declared(&spec.app, name);
        RegistryLogin::parse(&value).ok_or_else(|| SpawnError::InvalidLogin(format!("{app}/{name}")))?;
        launch.variables.0.insert(RegistryLogin::variable(host), value);
    }
    Ok(())
}

/// Builds the launch settings of a health check command. They are those of the task's current run, whose plan is read
/// from disk. Blocks.
pub(crate) fn health_check_launch_spec(
    spec: &TaskSpec,
    context: &Context,
    mut argv: Vec<String>,
) -> io::Result<(LaunchSpec, Option<Container>)> {
    let plan = context
        .guard(&spec.task)
        .read_plan()
        .ok_or_else(|| io::Error::other("cannot read run.json, the launch settings of the task's current run"))?;
    let mut launch = plan.launch;
    let program = if argv.is_empty() { String::new() } else { argv.remove(0) };
    let archive_path =
        resolve_in_archive(&launch.dir, &program).filter(|path| plan.container.is_none() && path.is_file());
    launch.is_installed = archive_path.is_none();
    launch.program = archive_path.unwrap_or_else(|| program.into());
    launch.args = argv;
    launch.bind_mounts = bind_mounts_for(&launch, context);
    Ok((launch, plan.container))
}

/// Builds the launch settings of a request process. Blocks.
pub(crate) fn request_launch_spec(
    workload: &Workload,
    request_name: &str,
    entry: &[String],
    context: &Context,
    user: Option<AppUser>,
) -> Result<LaunchSpec, SpawnError> {
    context.runtimes.check_exec()?;
    let mut launch = base_launch_spec(workload, context, user)?;
    set_entry(&mut launch, entry)?;
    launch.env.push(("LONGSHORE_REQUEST".to_owned(), request_name.into()));
    launch.bind_mounts = bind_mounts_for(&launch, context);
    Ok(launch)
}

/// Builds the launch settings that tasks and request handlers share: everything but the executable and its arguments.
fn base_launch_spec(workload: &Workload, context: &Context, user: Option<AppUser>) -> Result<LaunchSpec, SpawnError> {
    let dir = context.archives.find(workload.digest).ok_or(SpawnError::ArchiveMissing(workload.digest))?;
    if let Some(user) = user {
        grant_archive_access(&dir, user)?;
    }
    let env = base_env(workload, context, user);
    let account = user.map(|AppUser(id)| Account {
        app: workload.app.clone(),
        id,
        home: context.data_dir.task_data_dir(&workload.task, &workload.app),
    });
    Ok(LaunchSpec { env, dir, user: user.map(UnixIdentity::for_app), account, ..LaunchSpec::default() })
}

/// Returns the bind mounts that an app's user needs to reach its files, if any.
fn bind_mounts_for(launch: &LaunchSpec, context: &Context) -> Option<BindMounts> {
    // An installed executable in a restricted directory gets no bind mount, and stays inaccessible.
    let program = if launch.is_installed { &launch.dir } else { &launch.program };
    if launch.user.is_some() { BindMounts::required_for(context.data_dir.root(), program) } else { None }
}

/// Makes an archive readable for one app's group, and for no other app.
fn grant_archive_access(archive: &Path, user: AppUser) -> io::Result<()> {
    // Every run gets here, and even a change to the same group is written to the disk.
    if archive.symlink_metadata().is_ok_and(|dir| dir.gid() == user.0 && dir.mode() & 0o7777 == 0o550) {
        return Ok(());
    }
    lchown(archive, None, Some(user.0))?;
    fs::set_permissions(archive, Permissions::from_mode(0o550))
}

/// Returns the environment that tasks and request handlers share.
fn base_env(workload: &Workload, context: &Context, user: Option<AppUser>) -> Vec<(String, OsString)> {
    let data = context.data_dir.task_data_dir(&workload.task, &workload.app);
    let mut variables = inherited_env();
    variables.push(("HOME".to_owned(), data.clone().into()));
    if user.is_some() {
        // Programs check these variables for the user name before they consult /etc/passwd.
        let user_name = workload.user.as_ref().unwrap_or(&workload.app);
        variables.extend(["USER", "LOGNAME"].map(|name| (name.to_owned(), OsString::from(user_name))));
    }
    if runs_as_root(workload.user.as_deref(), user, rustix::process::geteuid().as_raw()) {
        // Python would replace the packed bytecode, and the app would be useless as the base of a difference.
        variables.push(("PYTHONDONTWRITEBYTECODE".to_owned(), "1".into()));
    }
    let short_id = context.fence.state().short_id;
    let longshore_vars: [(&str, OsString); 5] = [
        ("APP", (&workload.app).into()),
        ("VERSION", workload.version.to_string().into()),
        ("NODE", context.name.to_string().into()),
        ("SHORT_ID", short_id.map(|id| id.to_string()).unwrap_or_default().into()),
        ("DATA", data.into()),
    ];
    variables.extend(longshore_vars.into_iter().map(|(name, value)| (format!("LONGSHORE_{name}"), value)));
    variables
}

/// Whether a process runs as root, and can therefore write to its read-only app.
fn runs_as_root(flow_user: Option<&str>, app_user: Option<AppUser>, worker_uid: u32) -> bool {
    flow_user.map_or(app_user.is_none() && worker_uid == 0, |name| name == "root")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_root_by_its_flow_or_on_a_root_worker_without_isolation() {
        let app_user = Some(AppUser(2_001_000_000));
        assert!(runs_as_root(Some("root"), app_user, 0));
        assert!(runs_as_root(None, None, 0));
        assert!(!runs_as_root(Some("printer"), app_user, 0));
        assert!(!runs_as_root(None, app_user, 0));
        assert!(!runs_as_root(None, None, 1000));
    }
}
