//! From a specification to a program that can be started: paths, user, environment.
//!
//! The program inherits only where to find programs and how to write dates and text. Tokens and passwords in the worker's own
//! environment are not for tasks.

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

/// What a task inherits of the worker's environment.
const INHERITED: [&str; 5] = ["PATH", "LANG", "LC_ALL", "LC_CTYPE", "TZ"];
/// Where programs are found when the worker itself has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Why there is no process.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpawnError {
    #[error("this worker has no runtime '{0}'; it offers {1}")]
    Runtime(String, String),
    #[error("the runtime '{0}' is not available on this machine yet")]
    RuntimeMissing(String),
    #[error("'{0}' is built for another CPU or system: {1}; this worker is Linux on {arch}", arch = std::env::consts::ARCH)]
    Foreign(String, &'static str),
    #[error("the flow's entry '{0}' is not a file of the archive")]
    Entry(String),
    #[error("this worker runs no tasks as user '{0}'; it must be root, and have that user in worker.users")]
    User(String),
    #[error("archive {0} is not on this worker")]
    Archive(Digest),
    #[error("it cannot be started: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Program(String),
    #[error("its registry login is not of the form USER:PASSWORD; correct it with `longshore secret put {0}`")]
    Login(String),
    #[error("{0}")]
    Template(String),
}

impl SpawnError {
    /// Whether another attempt would fail the same way. An archive never changes.
    pub(super) const fn is_permanent(&self) -> bool {
        matches!(self, Self::Runtime(..) | Self::Foreign(..) | Self::Entry(_) | Self::User(_))
    }
}

/// A task's templates with the present inputs. Blocks.
pub(super) fn rendered(spec: &TaskSpec, context: &Context) -> Result<Rendered, SpawnError> {
    render::render(spec, context, secrets::values(&context.folder.task(&spec.task), spec)?)
}

/// The user, directory and whole environment of a task, without a program. [`Launch::prepare`] gives them to a command. Blocks.
pub(super) fn task_launch(spec: &TaskSpec, context: &Context, rendered: &Rendered) -> Result<Launch, SpawnError> {
    let user = context.users.find(&spec.app)?;
    let mut launch = launch(&Workload::from(spec), context, user)?;
    if let Some(name) = &spec.settings.user {
        let app =
            user.filter(|_| context.allowed_users.contains(name)).ok_or_else(|| SpawnError::User(name.clone()))?;
        (launch.user, launch.account) = (Some(Identity::named(name, app)?), None);
    }
    let partitions: Vec<_> = spec.partitions.keys().map(ToString::to_string).collect();
    let ours: [(&str, OsString); 8] = [
        ("SOCKET", context.sockets.folder().path_of(&spec.task).into()),
        ("ARGS", serde_json::to_string(&spec.args).expect("arguments came as JSON").into()),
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

/// What the guard of a task's next run does. Writes the task's rendered files. Blocks.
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
    spec.settings.entry.iter_mut().zip(rendered.program).for_each(|(template, program)| *template = program);
    context.runtimes.adapt(&spec, &mut plan)?;
    if let Some(name) = spec.settings.registry_login.as_ref().filter(|_| plan.container.is_some()) {
        let value = secrets::values(&context.folder.task(&spec.task), &spec)?.remove(name).unwrap_or_default();
        Login::parse(&value).ok_or_else(|| SpawnError::Login(format!("{}/{name}", spec.app)))?;
        plan.launch.variables.0.insert(Login::VARIABLE.to_owned(), value);
    }
    plan.launch.passage = passage(&plan.launch, context);
    Ok(plan)
}

/// How the command of a health check runs: like the task's current run, whose plan is on disk. Blocks.
pub(super) fn check_plan(
    spec: &TaskSpec,
    context: &Context,
    mut words: Vec<String>,
) -> io::Result<(Launch, Option<Container>)> {
    let plan = context.guard(&spec.task).plan().ok_or_else(|| io::Error::other("the plan of its run is unreadable"))?;
    let (mut launch, program) = (plan.launch, words.drain(..words.len().min(1)).collect::<String>());
    let of_archive = inside(&launch.folder, &program).filter(|path| plan.container.is_none() && path.is_file());
    launch.is_installed = of_archive.is_none();
    (launch.program, launch.args) = (of_archive.unwrap_or_else(|| program.into()), words);
    launch.passage = passage(&launch, context);
    Ok((launch, plan.container))
}

/// Makes a process that answers one request: the body is its input, the answer its output.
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
        // An app that shares the terminal in which root has started the worker could type commands there.
        if File::open("/dev/tty").is_ok() {
            // It makes the group itself.
            command = Command::new("setsid");
            command.arg(&launch.program);
        }
        // This also takes the worker's other groups away.
        command.uid(id).gid(id);
    }
    launch.prepare(command.as_std_mut());
    command.env("LONGSHORE_REQUEST", request_name);
    // The caller may go before it has begun.
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    launch.passage = passage(&launch, context);
    start(&mut command, &launch)?.map_err(|error| SpawnError::Program(launch.explain(&error)))
}

/// All but the program and its arguments.
fn launch(workload: &Workload, context: &Context, user: Option<User>) -> Result<Launch, SpawnError> {
    let folder = context.archives.find(workload.digest).ok_or(SpawnError::Archive(workload.digest))?;
    user.map_or(Ok(()), |user| open_archive(&folder, user))?;
    let env = environment(workload, context, user);
    let account = user.map(|User(id)| Account {
        app: workload.app.clone(),
        id,
        home: context.folder.task_data(&workload.task, &workload.app),
    });
    Ok(Launch { env, folder, user: user.map(Identity::of), account, ..Launch::default() })
}

/// Sets a program of the archive or an installed one, with its arguments.
pub(super) fn use_entry(launch: &mut Launch, entry: &[String]) -> Result<(), SpawnError> {
    let name = entry.first().map_or("", String::as_str);
    launch.args = entry.iter().skip(1).cloned().collect();
    launch.is_installed = is_installed(name);
    if launch.is_installed {
        // The app has chosen this path, so only its own user may open it.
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
    // An installed program in a closed directory stays out of reach.
    let program = if launch.is_installed { &launch.folder } else { &launch.program };
    launch.user.as_ref().and_then(|_| Passage::find(context.folder.root(), program))
}

/// Lets one app read its archive, and no other one.
fn open_archive(archive: &Path, user: User) -> io::Result<()> {
    lchown(archive, None, Some(user.0))?;
    fs::set_permissions(archive, Permissions::from_mode(0o550))
}

/// Starts the program, with the mounts that it needs.
fn start(command: &mut Command, launch: &Launch) -> Result<io::Result<Child>, SpawnError> {
    let runtime = Handle::current();
    let with_passage = || {
        let _runtime = runtime.enter();
        launch.mount().map(|()| command.spawn())
    };
    // A thread of its own, since the mounts stay with the thread that makes them.
    let started = thread::scope(|scope| scope.spawn(with_passage).join());
    let started = started.unwrap_or_else(|_| Err(io::Error::other("the thread that starts the program has panicked")));
    started.map_err(|error| SpawnError::Program(error.to_string()))
}

/// The path of a file in the archive; `None` when it would be outside.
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

/// What every program gets of the worker's environment, with a `PATH` in any case.
pub(crate) fn inherited() -> Vec<(String, OsString)> {
    let mut variables = vec![("PATH".to_owned(), DEFAULT_PATH.into())];
    variables
        .extend(INHERITED.into_iter().filter_map(|name| std::env::var_os(name).map(|value| (name.to_owned(), value))));
    variables
}

/// What all programs of apps get.
fn environment(workload: &Workload, context: &Context, user: Option<User>) -> Vec<(String, OsString)> {
    let data = context.folder.task_data(&workload.task, &workload.app);
    let mut variables = inherited();
    variables.push(("HOME".to_owned(), data.clone().into()));
    if user.is_some() {
        // Programs look here for a name before they ask /etc/passwd.
        variables.extend(
            ["USER", "LOGNAME"]
                .map(|name| (name.to_owned(), OsString::from(workload.user.as_ref().unwrap_or(&workload.app)))),
        );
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
