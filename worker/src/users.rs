//! The Unix user of each app. Where the worker is root, every app has a user of its own; elsewhere all run as the worker's user.
//!
//! A user is a number without an entry in `/etc/passwd`. The owner of an app's data directories, `tasks/TASK/data/APP`, is the
//! record of its number. So the number stays as long as anything of the app is left, and no list can contradict the disk.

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

/// The numbers for apps. Lower ones belong to people, containers and directory services, and some programs know none from
/// 2^31 on.
const IDS: Range<u32> = 2_001_000_000..2_147_000_000;
/// The same in a container that has only 65,536 users.
const CONTAINER_IDS: Range<u32> = 40_000..60_000;
/// Processes and threads of an app on one machine, so that one app cannot take all that the machine can have.
pub(crate) const MAX_PROCESSES: u64 = 4096;

/// Number of an app's user, and of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct User(pub(crate) u32);

/// What a task runs as.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// More groups.
    pub(crate) groups: Vec<u32>,
}

impl Identity {
    /// An app's own user.
    pub(crate) const fn of(User(id): User) -> Self {
        Self { uid: id, gid: id, groups: Vec::new() }
    }

    /// A user of the machine. It gets the app's group too, and with that the app's files, data and socket. Blocks.
    pub(crate) fn named(name: &str, User(app): User) -> io::Result<Self> {
        // `id` also knows the users of a directory service, which may hang.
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

/// Gives users to apps.
#[derive(Debug, Clone)]
pub(crate) struct Users {
    folder: DataFolder,
    /// The numbers for apps; none where they run as the worker's user.
    ids: Option<Range<u32>>,
    /// The apps whose programs answer requests now, and how many do.
    answering: Arc<Mutex<BTreeMap<String, usize>>>,
}

/// A program of an app answers a request, until this is dropped.
#[derive(Debug)]
pub(crate) struct Answering {
    app: String,
    users: Users,
}

impl Users {
    /// Finds out whether this worker can run programs as other users. If so, those can pass through its data directory, but
    /// not list it. Blocks.
    pub(crate) fn open(folder: DataFolder) -> io::Result<Self> {
        let ids = if rustix::process::geteuid().is_root() { available() } else { None };
        if ids.is_some() {
            fs::set_permissions(folder.root(), Permissions::from_mode(0o711))?;
        }
        if ids == Some(IDS) {
            // Apps inherit it. It does not bind root itself, except in a container with few users.
            let most = getrlimit(Resource::Nproc).maximum.map_or(MAX_PROCESSES, |own| own.min(MAX_PROCESSES));
            setrlimit(Resource::Nproc, Rlimit { current: Some(most), maximum: Some(most) })?;
        }
        Ok(Self { folder, ids, answering: Arc::default() })
    }

    /// Makes a task's data directory, which only its app can open. Returns the app's user; none if it is the worker's. Blocks.
    /// `run_as` is the Unix user that the task runs as, if that is not the app's own.
    pub(crate) fn make_data(&self, task: &TaskId, app: &str, run_as: Option<&str>) -> io::Result<Option<User>> {
        let data = self.folder.task_data(task, app);
        let Some(ids) = &self.ids else { return make_private(&data).map(|()| None) };
        // A first request and a first task must not choose a user each.
        let _alone = self.answering();
        let user = match self.find(app)? {
            Some(user) => user,
            None => self.unused(ids)?,
        };
        make_passable(&self.folder.task(task))?;
        data.parent().map_or(Ok(()), make_passable)?;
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

    /// Notes that a program of the app is about to answer a request. Blocks.
    pub(crate) fn begin_answer(&self, app: &str) -> Answering {
        *self.answering().entry(app.to_owned()).or_default() += 1;
        Answering { app: app.to_owned(), users: self.clone() }
    }

    /// Whether a program of the app answers a request now. Blocks.
    pub(crate) fn is_answering(&self, app: &str) -> bool {
        self.answering().contains_key(app)
    }

    /// Calls `end` with the app's user, unless one of its programs answers a request; none begins to meanwhile. Blocks.
    pub(crate) fn unless_answering(&self, app: &str, end: impl FnOnce(User) -> io::Result<()>) -> io::Result<()> {
        let answering = self.answering();
        if answering.contains_key(app) { Ok(()) } else { self.find(app)?.map_or(Ok(()), end) }
    }

    /// The user that an app has already. Blocks.
    pub(crate) fn find(&self, app: &str) -> io::Result<Option<User>> {
        Ok(self.known()?.into_iter().find_map(|(name, user)| (name == app).then_some(user)))
    }

    /// A number that no app of this worker has. It is random, so that another worker on this machine does not choose it too.
    fn unused(&self, ids: &Range<u32>) -> io::Result<User> {
        let known = self.known()?;
        loop {
            let offset = Ulid::generate().random() % u128::from(ids.end - ids.start);
            let user = User(ids.start + u32::try_from(offset).expect("the range is one of u32"));
            if !known.iter().any(|(_, other)| *other == user) {
                return Ok(user);
            }
        }
    }

    /// The apps that have left anything here, with their users.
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
                    // It was moved meanwhile.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    found => found?.uid(),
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

/// Gives an app what its tasks have written when they ran as root. Enters only directories of root, and changes each after its content,
/// so the app cannot redirect the walk.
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

/// The numbers that this process can change to.
fn available() -> Option<Range<u32>> {
    for ids in [IDS, CONTAINER_IDS] {
        // This program does not exist. The system notices it last, after the change of the user.
        let refused = Command::new("/-").uid(ids.start).gid(ids.start).status().err();
        match refused {
            Some(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(%error, id = ids.start, "cannot run a program as this user");
            }
            _ => return Some(ids),
        }
    }
    tracing::warn!("this worker is root, but cannot run programs as other users: its apps are not separated");
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_keeps_its_user_while_anything_of_it_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let users = Users::open(DataFolder::open(dir.path()).unwrap()).unwrap();
        if users.ids.is_none() {
            return longshore_testkit::skip("it needs root, with the right to change users");
        }
        let make = |task: &str, app: &str| users.make_data(&TaskId(task.into()), app, None).unwrap().unwrap();
        let first = make("a-1", "a");
        assert_ne!(make("b-1", "b"), first);
        assert_eq!(make("a-2", "a"), first);
        assert_ne!(make("a-1", "c"), first, "another app got the task's name, and with it the data");
        fs::remove_dir_all(dir.path().join("tasks/a-1")).unwrap();
        assert_eq!(users.find("a").unwrap(), Some(first));
        fs::remove_dir_all(dir.path().join("tasks/a-2")).unwrap();
        assert_eq!(users.find("a").unwrap(), None);
    }
}
