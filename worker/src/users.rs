//! Assigns Unix users to apps. If the worker runs as root, every app gets its own user. Otherwise, all apps run as the
//! worker's user.
//!
//! An app's user is a uid without an entry in `/etc/passwd`. The only record of it is the file owner of the app's data
//! directories, `tasks/TASK/data/APP`. The uid therefore stays the same as long as any of the app's data exists, and
//! there is no separate list that could disagree with the disk.

use crate::data_folder::{DataFolder, make_passable, make_private};
use longshore_wire::TaskId;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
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
const IDS: Range<u32> = 2_001_000_000..2_147_000_000;
/// The uid range for apps in a container that maps only 65,536 uids.
const CONTAINER_IDS: Range<u32> = 40_000..60_000;
/// Limit for an app's processes and threads on one machine, so that one app cannot exhaust the machine's pids.
pub(crate) const MAX_PROCESSES: u64 = 4096;

/// An app's uid, which is also its gid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct User(pub(crate) u32);

/// The Unix credentials that a task runs with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Supplementary groups.
    pub(crate) groups: Vec<u32>,
}

impl Identity {
    /// The identity of an app's own user.
    pub(crate) const fn of(User(id): User) -> Self {
        Self { uid: id, gid: id, groups: Vec::new() }
    }

    /// Looks up an existing user of the machine, and adds the app's group, which grants access to the app's files, data
    /// and socket. Blocking.
    pub(crate) fn named(name: &str, User(app): User) -> io::Result<Self> {
        // `id` also finds users of a directory service, which may hang, hence the timeout.
        let ask = |option| {
            let output = Command::new("timeout").args(["2", "id", option, "--", name]).output()?.stdout;
            io::Result::Ok(
                String::from_utf8_lossy(&output).split_whitespace().flat_map(str::parse).collect::<Vec<u32>>(),
            )
        };
        match (&ask("-u")?[..], &ask("-g")?[..]) {
            (&[uid], &[gid]) => Ok(Self { uid, gid, groups: [ask("-G")?, vec![app]].concat() }),
            _ => Err(io::Error::other(format!("this machine has no user '{name}'"))),
        }
    }
}

/// Allocates Unix users to apps.
#[derive(Debug, Clone)]
pub(crate) struct Users {
    folder: DataFolder,
    /// `None` if apps run as the worker's user.
    ids: Option<Range<u32>>,
    /// The number of running request processes for each app.
    answering: Arc<Mutex<BTreeMap<String, usize>>>,
}

/// Counts a request process of an app as running until it is dropped.
#[derive(Debug)]
pub(crate) struct Answering {
    app: String,
    users: Users,
}

impl Users {
    /// Detects whether this worker can run processes as other users. If so, makes the data directory traversable, but
    /// not listable, by them. Blocking.
    pub(crate) fn open(folder: DataFolder) -> io::Result<Self> {
        let ids = if rustix::process::geteuid().is_root() { available() } else { None };
        if ids.is_some() {
            fs::set_permissions(folder.root(), Permissions::from_mode(0o711))?;
        }
        if ids == Some(IDS) {
            // Apps inherit this limit. It does not apply to root itself, except in a container with a small uid range.
            let most = getrlimit(Resource::Nproc).maximum.map_or(MAX_PROCESSES, |own| own.min(MAX_PROCESSES));
            setrlimit(Resource::Nproc, Rlimit { current: Some(most), maximum: Some(most) })?;
        }
        Ok(Self { folder, ids, answering: Arc::default() })
    }

    /// Creates a task's data directory, which only its app can access. Returns the app's user, or `None` if that is the
    /// worker's user. `run_as` is the Unix user that the task runs as, if not the app's own. Blocking.
    pub(crate) fn make_data(&self, task: &TaskId, app: &str, run_as: Option<&str>) -> io::Result<Option<User>> {
        let data = self.folder.task_data(task, app);
        let Some(ids) = &self.ids else { return make_private(&data).map(|()| None) };
        // Hold the lock, so that an app's first request and its first task cannot allocate different users.
        let _lock = self.answering();
        let user = match self.find(app)? {
            Some(user) => user,
            None => self.unused(ids)?,
        };
        make_passable(&self.folder.task(task))?;
        if let Some(parent) = data.parent() {
            make_passable(parent)?;
        }
        make_private(&data)?;
        if run_as.is_none() {
            take_from_root(&data, user)?;
        }
        lchown(&data, Some(user.0), Some(user.0))?;
        if run_as.is_some() {
            fs::set_permissions(&data, Permissions::from_mode(0o770))?;
        }
        Ok(Some(user))
    }

    fn answering(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.answering.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a request process of the app is about to start. Blocking.
    pub(crate) fn begin_answer(&self, app: &str) -> Answering {
        *self.answering().entry(app.to_owned()).or_default() += 1;
        Answering { app: app.to_owned(), users: self.clone() }
    }

    /// Whether a request process of the app is running. Blocking.
    pub(crate) fn is_answering(&self, app: &str) -> bool {
        self.answering().contains_key(app)
    }

    /// Calls `action` with the app's user, unless one of its request processes is running. None can start during the
    /// call. Blocking.
    pub(crate) fn unless_answering(&self, app: &str, end: impl FnOnce(User) -> io::Result<()>) -> io::Result<()> {
        let answering = self.answering();
        if answering.contains_key(app) {
            return Ok(());
        }
        match self.find(app)? {
            Some(user) => end(user),
            None => Ok(()),
        }
    }

    /// Returns the user that is already allocated to an app. Blocking.
    pub(crate) fn find(&self, app: &str) -> io::Result<Option<User>> {
        Ok(self.known()?.into_iter().find_map(|(name, user)| (name == app).then_some(user)))
    }

    /// Picks a uid that no app of this worker has. It is random, so that another worker on the same machine is unlikely
    /// to pick it too.
    fn unused(&self, ids: &Range<u32>) -> io::Result<User> {
        let known = self.known()?;
        loop {
            let offset = Ulid::generate().random() % u128::from(ids.end - ids.start);
            let user = User(ids.start + u32::try_from(offset).expect("the offset is within a u32 range"));
            if !known.iter().any(|(_, other)| *other == user) {
                return Ok(user);
            }
        }
    }

    /// Lists the apps that have data on this worker, with their users.
    fn known(&self) -> io::Result<Vec<(OsString, User)>> {
        let mut known = Vec::new();
        let Some(ids) = &self.ids else { return Ok(known) };
        let aside = fs::read_dir(self.folder.aside()).into_iter().flatten();
        for task in fs::read_dir(self.folder.tasks())?.chain(aside) {
            // A task that has never run has no data.
            let Ok(apps) = fs::read_dir(task?.path().join("data")) else { continue };
            for app in apps {
                let app = app?;
                let owner = match app.metadata() {
                    // The directory was moved concurrently.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    metadata => metadata?.uid(),
                };
                if ids.contains(&owner) {
                    known.push((app.file_name(), User(owner)));
                }
            }
        }
        Ok(known)
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        let mut answering = self.users.answering();
        match answering.get_mut(&self.app) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                answering.remove(&self.app);
            }
        }
    }
}

/// Transfers the files that an app's tasks wrote while running as root to the app's user. Descends only into
/// directories owned by root, and changes each one after its contents, so the app cannot redirect the walk.
fn take_from_root(path: &Path, user: User) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if found.uid() != 0 {
        return Ok(());
    }
    if found.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| take_from_root(&entry?.path(), user))?;
    }
    lchown(path, Some(user.0), Some(user.0))
}

/// Finds a uid range that this process is able to switch to.
fn available() -> Option<Range<u32>> {
    for ids in [IDS, CONTAINER_IDS] {
        // This executable does not exist. `exec` fails only after the uid change, so `NotFound` means that it worked.
        let refused = Command::new("/-").uid(ids.start).gid(ids.start).status().err();
        match refused {
            Some(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(%error, id = ids.start, "cannot run a process as this user");
            }
            _ => return Some(ids),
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
        let users = Users::open(DataFolder::open(dir.path()).unwrap()).unwrap();
        if users.ids.is_none() {
            return longshore_testkit::skip("requires root with permission to change users");
        }
        let make = |task: &str, app: &str| users.make_data(&TaskId(task.into()), app, None).unwrap().unwrap();
        let first = make("a-1", "a");
        assert_ne!(make("b-1", "b"), first);
        assert_eq!(make("a-2", "a"), first);
        assert_ne!(make("a-1", "c"), first, "an app that reuses a task name must not get the previous app's user");
        fs::remove_dir_all(dir.path().join("tasks/a-1")).unwrap();
        assert_eq!(users.find("a").unwrap(), Some(first));
        fs::remove_dir_all(dir.path().join("tasks/a-2")).unwrap();
        assert_eq!(users.find("a").unwrap(), None);
    }
}
