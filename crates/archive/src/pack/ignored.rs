//! Asks git which files it ignores. A file that git tracks is never ignored, whatever the patterns say.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const LIST_IGNORED: [&str; 6] = ["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"];

/// The ignored paths below one directory, as far as a walk has entered it.
pub(super) struct Ignored {
    root: PathBuf,
    /// Relative to `root`. A directory stands for its content, and the empty path for everything.
    entries: HashSet<PathBuf>,
    /// The directories about which git has been asked.
    asked: Vec<PathBuf>,
    /// Whether there are rules, but no git to read them.
    pub(super) lacks_git: bool,
}

impl Ignored {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), entries: HashSet::new(), asked: Vec::new(), lacks_git: false }
    }

    /// Reads the rules that start at a directory: those of a repository, or a `.gitignore` outside of any.
    pub(super) fn enter(&mut self, dir: &Path) -> io::Result<()> {
        let path = self.root.join(dir);
        let levels = if dir.as_os_str().is_empty() { usize::MAX } else { 1 };
        let repository = path.ancestors().take(levels).find(|it| it.join(".git").exists());
        let is_covered = self.asked.iter().any(|asked| dir.starts_with(asked));
        if repository.is_none() && (is_covered || !path.join(".gitignore").exists()) {
            return Ok(());
        }
        self.asked.push(dir.to_owned());
        match self.ask(dir, repository.unwrap_or(&path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.lacks_git = true;
                self.entries.insert(dir.to_owned());
                Ok(())
            }
            result => result,
        }
    }

    /// `top` is the directory of the repository, if there is one.
    fn ask(&mut self, dir: &Path, top: &Path) -> io::Result<()> {
        let (path, empty) = (self.root.join(dir), tempfile::tempdir()?);
        let git = |work_tree: Option<&Path>| {
            let mut command = git_in(&path);
            if let Some(work_tree) = work_tree {
                command.env("GIT_DIR", empty.path()).env("GIT_WORK_TREE", work_tree);
            }
            command
        };
        stdout_of(git(None).args(["init", "--quiet", "--bare", "--template="]).arg(empty.path()))?;
        // An empty repository reads the `.gitignore` files where there is no other, or git distrusts its owner. Git lists
        // nothing inside an ignored directory, so that is then read by itself.
        for work_tree in [None, Some(top), Some(&path)] {
            match git(work_tree).args(["check-ignore", "--quiet", "."]).output()?.status.code() {
                Some(0) if work_tree != Some(&path) && top != path => _ = self.entries.insert(dir.to_owned()),
                Some(0 | 1) => {
                    let listed = stdout_of(git(work_tree).args(LIST_IGNORED))?;
                    // `./` says only that there are no other files.
                    self.entries.extend(listed.split_terminator('\0').filter(|it| *it != "./").map(|it| dir.join(it)));
                    return Ok(());
                }
                _ => {}
            }
        }
        Err(io::Error::other("cannot ask git what it ignores; see whether `git status` works there"))
    }

    /// Whether a file is in a repository's index.
    pub(super) fn is_tracked(&self, path: &Path) -> bool {
        let path = self.root.join(path);
        let Some((dir, name)) = path.parent().zip(path.file_name()) else { return false };
        let listed = git_in(dir).args(["--literal-pathspecs", "ls-files", "--error-unmatch", "--"]).arg(name).output();
        listed.is_ok_and(|output| output.status.success())
    }

    /// Iterates over the ignored paths that are or contain this one, from the innermost.
    pub(super) fn entries_of<'a>(&self, path: &'a Path) -> impl Iterator<Item = &'a Path> {
        path.ancestors().filter(|it| self.entries.contains(*it))
    }
}

fn git_in(dir: &Path) -> Command {
    let mut command = Command::new("git");
    command.current_dir(dir).stdin(Stdio::null());
    // A hook has these set for the top of its own repository.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    command
}

fn stdout_of(git: &mut Command) -> io::Result<String> {
    let output = git.output()?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("cannot ask git what it ignores: {}", cause.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
