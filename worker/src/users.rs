//! Assigns Unix users to apps. If the worker runs as root, every app gets its own user. Otherwise, all apps run as the
//! worker's user.
//!
//! An app's user is a uid without an entry in `/etc/passwd`. The only record of it is the file owner of the app's data
//! directories, `tasks/TASK/data/APP`. The uid therefore stays the same as long as any of the app's data exists, and
//! there is no separate list that could disagree with the disk.

use crate::data_dir::{DataDir, create_private_dir, create_traversable_dir};
use longshore_wire::TaskId;
use rustix::process::{Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use ulid::Ulid;

/// The uid range for apps. Lower uids belong to people, containers and directory services, and some programs cannot
/// handle uids of 2^31 or more.
const APP_UIDS: Range<u32> = 2_001_000_000..2_147_000_000;
/// The uid range for apps in a container that maps only 65,536 uids.
const CONTAINER_APP_UIDS: Range<u32> = 40_000..60_000;
/// Limit for an app's processes and threads on one machine, so that one app cannot exhaust the machine's pids.
pub(crate) const MAX_PROCESSES: u64 = 4096;

/// An app's uid, which is also its gid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AppUser(pub(crate) u32);

/// The Unix credentials that a task runs with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UnixIdentity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Supplementary groups.
    pub(crate) groups: Vec<u32>,
}

impl UnixIdentity {
    /// The identity of an app's own user.
    pub(crate) const fn for_app(AppUser(id): AppUser) -> Self {
        Self { uid: id, gid: id, groups: Vec::new() }
    }

    /// Switches the calling thread to this user and its groups. Other threads keep their identity.
    pub(crate) fn switch_to(&self) -> io::Result<()> {
        set_thread_groups(&self.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        set_thread_gid(Gid::from_raw(self.gid))?;
        Ok(set_thread_uid(Uid::from_raw(self.uid))?)
    }

    /// Looks up an existing user of the machine, and adds the app's group, which grants access to the app's files, data
    /// and socket. Blocking.
    pub(crate) fn for_named_user(name: &str, AppUser(app_gid): AppUser) -> io::Result<Self> {
        // `id` also finds users of a directory service, which may hang, hence the timeout.
        let query_ids = |option| {
            let output = Command::new("timeout").args(["2", "id", option, "--", name]).output()?.stdout;
            io::Result::Ok(
                String::from_utf8_lossy(&output).split_whitespace().flat_map(str::parse).collect::<Vec<u32>>(),
            )
        };
        match (&query_ids("-u")?[..], &query_ids("-g")?[..]) {
            (&[uid], &[gid]) => Ok(Self { uid, gid, groups: [query_ids("-G")?, vec![app_gid]].concat() }),
            _ => Err(io::Error::other(format!("this machine has no user '{name}'"))),
        }
    }
}

/// Allocates Unix users to apps.
#[derive(Debug, Clone)]
pub(crate) struct AppUsers {
    data_dir: DataDir,
    /// `None` if apps run as the worker's user.
    uid_range: Option<Range<u32>>,
    /// The number of running request processes for each app.
    active_requests: Arc<Mutex<BTreeMap<String, usize>>>,
}

/// Counts a request process of an app as running until it is dropped.
#[derive(Debug)]
pub(crate) struct ActiveRequestGuard {
    app: String,
    users: AppUsers,
}

impl AppUsers {
    /// Detects whether this worker can run processes as other users. If so, makes the data directory traversable, but
    /// not listable, by them. Blocking.
    pub(crate) fn open(data_dir: DataDir) -> io::Result<Self> {
        let uid_range = if rustix::process::geteuid().is_root() { probe_uid_range() } else { None };
        if uid_range.is_some() {
            create_traversable_dir(data_dir.root())?;
        }
        if uid_range == Some(APP_UIDS) {
            // Apps inherit this limit. It does not apply to root itself, except in a container with a small uid range.
            let limit =
                getrlimit(Resource::Nproc).maximum.map_or(MAX_PROCESSES, |hard_limit| hard_limit.min(MAX_PROCESSES));
            setrlimit(Resource::Nproc, Rlimit { current: Some(limit), maximum: Some(limit) })?;
        }
        Ok(Self { data_dir, uid_range, active_requests: Arc::default() })
    }

    /// Creates a task's data directory, which only its app can access. Returns the app's user, or `None` if that is the
    /// worker's user. `run_as` is the Unix user that the task runs as, if not the app's own. Blocking.
    pub(crate) fn create_task_data_dir(
        &self,
        task: &TaskId,
        app: &str,
        run_as: Option<&str>,
    ) -> io::Result<Option<AppUser>> {
        self.create_data_dir(&self.data_dir.task_data_dir(task, app), app, run_as)
    }

    /// Like [`Self::create_task_data_dir`], for any path of the form `PARENT/data/APP`.
    pub(crate) fn create_data_dir(&self, data: &Path, app: &str, run_as: Option<&str>) -> io::Result<Option<AppUser>> {
        let Some(uid_range) = &self.uid_range else { return create_private_dir(data).map(|()| None) };
        // Hold the lock, so that an app's first request and its first task cannot allocate different users.
        let _lock = self.active_requests();
        let user = match self.find(app)? {
            Some(user) => user,
            None => self.pick_unused(uid_range)?,
        };
        for parent in data.ancestors().skip(1).take(2) {
            create_traversable_dir(parent)?;
        }
        create_private_dir(data)?;
        if run_as.is_none() {
            chown_root_files(data, user)?;
        }
        // Even a change to the same owner is written to the disk.
        if !data.symlink_metadata().is_ok_and(|dir| (dir.uid(), dir.gid()) == (user.0, user.0)) {
            lchown(data, Some(user.0), Some(user.0))?;
        }
        if run_as.is_some() {
            fs::set_permissions(data, Permissions::from_mode(0o770))?;
        }
        Ok(Some(user))
    }

    fn active_requests(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.active_requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a request process of the app is about to start. Blocking.
    pub(crate) fn track_request(&self, app: &str) -> ActiveRequestGuard {
        *self.active_requests().entry(app.to_owned()).or_default() += 1;
        ActiveRequestGuard { app: app.to_owned(), users: self.clone() }
    }

    /// Whether a request process of the app is running. Blocking.
    pub(crate) fn has_active_request(&self, app: &str) -> bool {
        self.active_requests().contains_key(app)
    }

    /// Calls `action` with the app's user, unless one of its request processes is running. None can start during the
    /// call. Blocking.
    pub(crate) fn with_user_if_idle(
        &self,
        app: &str,
        action: impl FnOnce(AppUser) -> io::Result<()>,
    ) -> io::Result<()> {
        let active_requests = self.active_requests();
        if active_requests.contains_key(app) {
            return Ok(());
        }
        match self.find(app)? {
            Some(user) => action(user),
            None => Ok(()),
        }
    }

    /// Returns the user that is already allocated to an app. Blocking.
    pub(crate) fn find(&self, app: &str) -> io::Result<Option<AppUser>> {
        Ok(self.allocated()?.into_iter().find_map(|(name, user)| (name == app).then_some(user)))
    }

    /// Picks a uid that no app of this worker has. It is random, so that another worker on the same machine is unlikely
    /// to pick it too.
    fn pick_unused(&self, uid_range: &Range<u32>) -> io::Result<AppUser> {
        let allocated = self.allocated()?;
        loop {
            let offset = Ulid::generate().random() % u128::from(uid_range.end - uid_range.start);
            let user = AppUser(uid_range.start + u32::try_from(offset).expect("the offset is within a u32 range"));
            if !allocated.iter().any(|(_, other)| *other == user) {
                return Ok(user);
            }
        }
    }

    /// Lists the apps that have data on this worker, with their users.
    fn allocated(&self) -> io::Result<Vec<(OsString, AppUser)>> {
        let mut allocated = Vec::new();
        let Some(uid_range) = &self.uid_range else { return Ok(allocated) };
        let aside = fs::read_dir(self.data_dir.aside_dir()).into_iter().flatten();
        let staging = fs::read_dir(self.data_dir.staging_dir()).into_iter().flatten();
        for task in fs::read_dir(self.data_dir.tasks_dir())?.chain(aside).chain(staging) {
            // A task that has never run has no data.
            let Ok(apps) = fs::read_dir(task?.path().join("data")) else { continue };
            for app in apps {
                let app = app?;
                let uid = match app.metadata() {
                    // The directory was moved concurrently.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    metadata => metadata?.uid(),
                };
                if uid_range.contains(&uid) {
                    allocated.push((app.file_name(), AppUser(uid)));
                }
            }
        }
        Ok(allocated)
    }
}

impl Drop for ActiveRequestGuard {
    fn drop(&mut self) {
        let mut active_requests = self.users.active_requests();
        match active_requests.get_mut(&self.app) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                active_requests.remove(&self.app);
            }
        }
    }
}

/// Transfers the files that an app's tasks wrote while running as root to the app's user. Descends only into
/// directories owned by root, and changes each one after its contents, so the app cannot redirect the walk.
fn chown_root_files(path: &Path, user: AppUser) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    if metadata.uid() != 0 {
        return Ok(());
    }
    if metadata.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| chown_root_files(&entry?.path(), user))?;
    }
    lchown(path, Some(user.0), Some(user.0))
}

/// Finds a uid range that this process is able to switch to.
fn probe_uid_range() -> Option<Range<u32>> {
    for uid_range in [APP_UIDS, CONTAINER_APP_UIDS] {
        // This executable does not exist. `exec` fails only after the uid change, so `NotFound` means that it worked.
        let spawn_error = Command::new("/-").uid(uid_range.start).gid(uid_range.start).status().err();
        match spawn_error {
            Some(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(%error, id = uid_range.start, "cannot run a test process with this uid; not using its range for apps");
            }
            _ => return Some(uid_range),
        }
    }
    tracing::warn!(
        "this worker is root, but cannot run processes as other users; its apps are not isolated from each other"
    );
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_keeps_its_user_while_any_of_its_data_exists() {
        let dir = tempfile::tempdir().unwrap();
        let users = AppUsers::open(DataDir::open(dir.path()).unwrap()).unwrap();
        if users.uid_range.is_none() {
            return longshore_testkit::skip("requires root with permission to change users");
        }
        let create_data =
            |task: &str, app: &str| users.create_task_data_dir(&TaskId(task.into()), app, None).unwrap().unwrap();
        let first = create_data("a-1", "a");
        assert_ne!(create_data("b-1", "b"), first);
        assert_eq!(create_data("a-2", "a"), first);
        assert_ne!(
            create_data("a-1", "c"),
            first,
            "an app that reuses a task name must not get the previous app's user"
        );
        fs::remove_dir_all(dir.path().join("tasks/a-1")).unwrap();
        assert_eq!(users.find("a").unwrap(), Some(first));
        fs::remove_dir_all(dir.path().join("tasks/a-2")).unwrap();
        assert_eq!(users.find("a").unwrap(), None);
    }
}
