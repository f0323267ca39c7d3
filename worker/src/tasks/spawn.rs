//! Turns a task's specification into a process that can be started: its paths, Unix user and environment.
//!
//! The process inherits only `PATH`, the locale and the time zone. Tokens and passwords in the worker's environment
//! must not reach tasks.

use super::account::Account;
use super::docker::{Container, Login};
use super::guard::{Cgroup, Launch, Pause, Plan, Variables, Wish};
use super::passage::Passage;
use super::render::{self, Reader};
use super::workload::Workload;
use super::{Context, secrets};
use crate::users::{Identity, User};
use longshore_archive::template::Rendered;
use longshore_wire::Digest;
use longshore_wire::app::is_installed;
use longshore_wire::task::TaskSpec;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Component, Path, PathBuf};
use std::process::Stdio;
use std::thread;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use ulid::Ulid;

/// The variables that a task inherits from the worker's environment.
const INHERITED: [&str; 5] = ["PATH", "LANG", "LC_ALL", "LC_CTYPE", "TZ"];
/// The `PATH` for tasks if the worker itself has none.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Why a task or request handler cannot be started.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpawnError {
    #[error("this worker has no runtime '{0}'; it offers {1}")]
    Runtime(String, String),
    #[error("the runtime '{0}' is not available on this machine yet")]
    RuntimeMissing(String),
    #[error("'{0}' is built for another CPU or system: {1}; this worker is Linux on {arch}", arch = std::env::consts::ARCH)]
    Foreign(String, &'static str),
    #[error("the flow's entry '{0}' is not a file in the archive")]
    Entry(String),
    #[error("cannot run tasks as user '{0}'; the worker must run as root and list that user in worker.users")]
    User(String),
    #[error("archive {0} is not on this worker")]
    Archive(Digest),
    #[error("cannot start the process: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Program(String),
    #[error("the registry login is not of the form USER:PASSWORD; correct it with `longshore secret put {0}`")]
    Login(String),
    #[error("{0}")]
    Template(String),
}

impl SpawnError {
    /// Whether another attempt would fail in the same way. Errors in the archive are permanent, since it never changes.
    pub(super) const fn is_permanent(&self) -> bool {
        matches!(self, Self::Runtime(..) | Self::Foreign(..) | Self::Entry(_) | Self::User(_))
    }
}

/// Renders a task's templates with the current labels and the stored secrets. Blocks.
pub(super) fn rendered(spec: &TaskSpec, context: &Context) -> Result<Rendered, SpawnError> {
    render::render(spec, context, secrets::values(&context.folder.task(&spec.task), spec)?)
}

/// Builds a task's user, working directory and complete environment, but leaves the executable unset.
/// [`Launch::prepare`] applies the result to a command. Blocks.
pub(super) fn task_launch(spec: &TaskSpec, context: &Context, rendered: &Rendered) -> Result<Launch, SpawnError> {
    let user = context.users.find(&spec.app)?;
    let mut launch = launch(&Workload::from(spec), context, user)?;
    if let Some(name) = &spec.settings.user {
        let app_user = match user {
            Some(app_user) if context.allowed_users.contains(name) => app_user,
            _ => return Err(SpawnError::User(name.clone())),
        };
        launch.user = Some(Identity::named(name, app_user)?);
        launch.account = None;
    }
    let partitions: Vec<_> = spec.partitions.keys().map(ToString::to_string).collect();
    let ours: [(&str, OsString); 8] = [
        ("SOCKET", context.sockets.folder().path_of(&spec.task).into()),
        ("ARGS", serde_json::to_string(&spec.args).expect("the arguments were parsed from JSON").into()),
        ("FLOW", (&spec.flow).into()),
        ("INSTANCE", (&spec.instance).into()),
        ("TASK", spec.task.as_str().into()),
        ("PARTITIONS", partitions.join(",").into()),
        ("STOP_TIMEOUT_MS", super::machine::stop_timeout(spec).to_string().into()),
        ("LEASE", spec.revision.to_string().into()),
    ];
    launch.env.extend(ours.map(|(name, value)| (format!("LONGSHORE_{name}"), value)));
    if !spec.settings.files.is_empty() {
        launch.env.push(("LONGSHORE_CONFIG".to_owned(), render::folder(spec, context).into()));
    }
    launch.variables = Variables(rendered.env.clone());
    Ok(launch)
}

/// Builds the plan for the guard of a task's next run, and writes the task's rendered files. Blocks.
pub(super) fn plan(spec: &TaskSpec, context: &Context, run: u32, wish: Wish) -> Result<Plan, SpawnError> {
    let rendered = rendered(spec, context)?;
    let launch = task_launch(spec, context, &rendered)?;
    let reader = launch.user.as_ref().zip(context.users.find(&spec.app)?);
    let reader = reader.map(|(user, group)| Reader { uid: user.uid, group });
    render::write(&render::folder(spec, context), &rendered.files, reader)?;
    let id = format!("{}-{}", spec.task, Ulid::generate());
    let mut plan = Plan {
        cgroup: Cgroup::choose(&id),
        id,
        run,
        title: format!("{}/{}, version {}", spec.app, spec.flow, spec.version),
        launch,
        container: None,
        limits: spec.settings.limits.clone(),
        soft_open_files: *super::descriptors::ORIGINAL,
        pause: Pause::Stop,
        cleanup: Vec::new(),
        stop_signal: spec.settings.stop_signal,
        rendered: render::fingerprint(&rendered),
        wish,
    };
    let mut spec = spec.clone();
    if let Some(template) = spec.settings.entry.first_mut()
        && let Some(program) = rendered.program
    {
        *template = program;
    }
    context.runtimes.adapt(&spec, &mut plan)?;
    if let Some(name) = &spec.settings.registry_login
        && plan.container.is_some()
    {
        let value = secrets::values(&context.folder.task(&spec.task), &spec)?.remove(name).unwrap_or_default();
        Login::parse(&value).ok_or_else(|| SpawnError::Login(format!("{}/{name}", spec.app)))?;
        plan.launch.variables.0.insert(Login::VARIABLE.to_owned(), value);
    }
    plan.launch.passage = passage(&plan.launch, context);
    Ok(plan)
}

/// Builds the launch settings of a health check command. They are those of the task's current run, whose plan is read
/// from disk. Blocks.
pub(super) fn check_plan(
    spec: &TaskSpec,
    context: &Context,
    mut words: Vec<String>,
) -> io::Result<(Launch, Option<Container>)> {
    let plan =
        context.guard(&spec.task).plan().ok_or_else(|| io::Error::other("cannot read the plan of the current run"))?;
    let mut launch = plan.launch;
    let program = if words.is_empty() { String::new() } else { words.remove(0) };
    let archive_path = inside(&launch.folder, &program).filter(|path| plan.container.is_none() && path.is_file());
    launch.is_installed = archive_path.is_none();
    launch.program = archive_path.unwrap_or_else(|| program.into());
    launch.args = words;
    launch.passage = passage(&launch, context);
    Ok((launch, plan.container))
}

/// Spawns the handler process for one request. It reads the request body from stdin, and writes the response to stdout.
pub(super) fn spawn_request(
    workload: &Workload,
    request_name: &str,
    entry: &[String],
    context: &Context,
    user: Option<User>,
) -> Result<Child, SpawnError> {
    context.runtimes.check_exec()?;
    let mut launch = launch(workload, context, user)?;
    use_entry(&mut launch, entry)?;
    let mut command = Command::new(&launch.program);
    command.process_group(0);
    if let Some(User(id)) = user {
        // If root started the worker in a terminal, an app that shared the terminal could inject commands there.
        if File::open("/dev/tty").is_ok() {
            // `setsid` creates the process group itself.
            command = Command::new("setsid");
            command.arg(&launch.program);
        }
        // This also drops the worker's supplementary groups.
        command.uid(id).gid(id);
    }
    launch.prepare(command.as_std_mut());
    command.env("LONGSHORE_REQUEST", request_name);
    // Kill on drop, because the caller may be cancelled before it receives the child.
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    launch.passage = passage(&launch, context);
    start(&mut command, &launch)?.map_err(|error| SpawnError::Program(launch.explain(&error)))
}

/// Builds the launch settings that tasks and request handlers share: everything but the executable and its arguments.
fn launch(workload: &Workload, context: &Context, user: Option<User>) -> Result<Launch, SpawnError> {
    let folder = context.archives.find(workload.digest).ok_or(SpawnError::Archive(workload.digest))?;
    if let Some(user) = user {
        open_archive(&folder, user)?;
    }
    let env = environment(workload, context, user);
    let account = user.map(|User(id)| Account {
        app: workload.app.clone(),
        id,
        home: context.folder.task_data(&workload.task, &workload.app),
    });
    Ok(Launch { env, folder, user: user.map(Identity::of), account, ..Launch::default() })
}

/// Sets the executable and its arguments from a flow's `entry`, which names a file in the archive or an installed
/// command.
pub(super) fn use_entry(launch: &mut Launch, entry: &[String]) -> Result<(), SpawnError> {
    let name = entry.first().map_or("", String::as_str);
    launch.args = entry.iter().skip(1).cloned().collect();
    launch.is_installed = is_installed(name);
    if launch.is_installed {
        // The app chose this path, so the worker must not open it: only the app's own user may.
        launch.program = name.into();
        return Ok(());
    }
    let program = inside(&launch.folder, name).filter(|program| program.is_file());
    launch.program = program.ok_or_else(|| SpawnError::Entry(name.to_owned()))?;
    if let Some(target) = super::foreign::built_for(&launch.program) {
        return Err(SpawnError::Foreign(name.to_owned(), target));
    }
    Ok(())
}

fn passage(launch: &Launch, context: &Context) -> Option<Passage> {
    // An installed executable in a restricted directory gets no bind mount, and stays inaccessible.
    let program = if launch.is_installed { &launch.folder } else { &launch.program };
    if launch.user.is_some() { Passage::find(context.folder.root(), program) } else { None }
}

/// Makes an archive readable for one app's group, and for no other app.
fn open_archive(archive: &Path, user: User) -> io::Result<()> {
    lchown(archive, None, Some(user.0))?;
    fs::set_permissions(archive, Permissions::from_mode(0o550))
}

/// Spawns a command with the mounts that it needs. The outer error is from mounting, and the inner one from the exec.
fn start(command: &mut Command, launch: &Launch) -> Result<io::Result<Child>, SpawnError> {
    let runtime = Handle::current();
    let with_passage = || {
        let _runtime = runtime.enter();
        launch.mount().map(|()| command.spawn())
    };
    // Use a dedicated thread, because a mount namespace stays with the thread that creates it.
    let started = thread::scope(|scope| scope.spawn(with_passage).join());
    let started = started.unwrap_or_else(|_| Err(io::Error::other("the thread that spawns the process panicked")));
    started.map_err(|error| SpawnError::Program(error.to_string()))
}

/// Resolves a relative path within the archive. Returns `None` if the path would escape it, or is the archive itself.
fn inside(archive: &Path, entry: &str) -> Option<PathBuf> {
    let mut path = archive.to_owned();
    for part in Path::new(entry).components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            _ => return None,
        }
    }
    (path != archive).then_some(path)
}

/// Returns the variables that child processes inherit from the worker. They always include `PATH`.
pub(crate) fn inherited() -> Vec<(String, OsString)> {
    let mut variables = vec![("PATH".to_owned(), DEFAULT_PATH.into())];
    variables
        .extend(INHERITED.into_iter().filter_map(|name| std::env::var_os(name).map(|value| (name.to_owned(), value))));
    variables
}

/// Returns the environment that tasks and request handlers share.
fn environment(workload: &Workload, context: &Context, user: Option<User>) -> Vec<(String, OsString)> {
    let data = context.folder.task_data(&workload.task, &workload.app);
    let mut variables = inherited();
    variables.push(("HOME".to_owned(), data.clone().into()));
    if user.is_some() {
        // Programs check these variables for the user name before they consult /etc/passwd.
        let user_name = workload.user.as_ref().unwrap_or(&workload.app);
        variables.extend(["USER", "LOGNAME"].map(|name| (name.to_owned(), OsString::from(user_name))));
    }
    let short_id = context.fence.known().short_id;
    let ours: [(&str, OsString); 5] = [
        ("APP", (&workload.app).into()),
        ("VERSION", workload.version.to_string().into()),
        ("NODE", (&context.name).into()),
        ("SHORT_ID", short_id.map(|id| id.to_string()).unwrap_or_default().into()),
        ("DATA", data.into()),
    ];
    variables.extend(ours.into_iter().map(|(name, value)| (format!("LONGSHORE_{name}"), value)));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_stay_inside_the_archive() {
        let archive = Path::new("/cache/x");
        assert_eq!(inside(archive, "./bin/run"), Some(archive.join("bin/run")));
        for wrong in ["", ".", "/bin/sh", "../x", "a/../../b", ".."] {
            assert_eq!(inside(archive, wrong), None, "{wrong}");
        }
    }
}
