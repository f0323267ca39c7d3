//! Packs or unpacks a data directory in a child process that runs as the app's user.
//!
//! The child's stdin is a socket, which carries the job and then the result. The child opens the tar and enters the
//! directory before it drops its privileges, so that user needs no access to their parents.

use super::{TAR_SUBCOMMAND, self_command};
use crate::users::UnixIdentity;
use longshore_archive::data_tar;
use longshore_wire::data_transfer::{PackedTar, SaveMode};
use longshore_wire::{Code, Failure};
use rustix::process::{
    DumpableBehavior, Resource, Rlimit, Signal, set_dumpable_behavior, set_parent_process_death_signal, setrlimit,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufReader, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// A tar can claim names of any length. This covers the largest decompression window and millions of directories.
const MEMORY_LIMIT_BYTES: u64 = 1 << 30;

/// A directory and an existing file, one of which is filled from the other. Dropping a future kills its process.
#[derive(Serialize, Deserialize)]
pub(crate) struct TarJob {
    pub(crate) dir: PathBuf,
    pub(crate) tar: PathBuf,
    /// `None` for the worker's own user.
    pub(crate) user: Option<UnixIdentity>,
    /// For a Compose project: the process stays the worker's user, and the tar has numeric owners.
    pub(crate) keep_owners: bool,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
enum Operation {
    /// See [`data_tar::Packing`].
    Pack {
        comment: Option<String>,
        verify: bool,
    },
    Unpack,
}

impl TarJob {
    pub(crate) async fn pack(&self, comment: Option<String>, mode: SaveMode) -> Result<PackedTar, Failure> {
        self.run_in_child(Operation::Pack { comment, verify: mode != SaveMode::Live }).await.map_err(process_failure)?
    }

    /// Unpacks the tar, and syncs the files. Returns the comment of its global header.
    pub(crate) async fn unpack(&self) -> Result<Option<String>, Failure> {
        self.run_in_child(Operation::Unpack).await.map_err(process_failure)?
    }

    async fn run_in_child<T: DeserializeOwned>(&self, operation: Operation) -> io::Result<T> {
        let (socket, input) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let mut socket = tokio::net::UnixStream::from_std(socket)?;
        let mut child = tokio::process::Command::from(self_command(TAR_SUBCOMMAND, &self.dir))
            .stdin(OwnedFd::from(input))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        socket.write_all(&serde_json::to_vec(&(operation, self))?).await?;
        socket.shutdown().await?;
        let mut response = Vec::new();
        socket.read_to_end(&mut response).await?;
        let status = child.wait().await?;
        serde_json::from_slice(&response).map_err(|_| io::Error::other(status.to_string()))
    }

    /// Enters the directory and switches to the user. Returns the open tar.
    fn confine(&self, operation: &Operation) -> io::Result<File> {
        let is_packing = *operation != Operation::Unpack;
        let tar = File::options().read(true).write(is_packing).truncate(is_packing).open(&self.tar)?;
        std::env::set_current_dir(&self.dir)?;
        // This fails only if the limit is already lower.
        let _ =
            setrlimit(Resource::Data, Rlimit { current: Some(MEMORY_LIMIT_BYTES), maximum: Some(MEMORY_LIMIT_BYTES) });
        if let Some(user) = &self.user
            && !self.keep_owners
        {
            user.switch_to()?;
        }
        // The app's processes must not reach the directory or the tar through /proc. The switch resets both settings.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        set_parent_process_death_signal(Some(Signal::KILL))?;
        Ok(tar)
    }
}

/// The entry point of the child process.
pub(super) fn serve() -> io::Result<()> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let (operation, job): (Operation, TarJob) = serde_json::from_reader(BufReader::new(&socket))?;
    let tar = job.confine(&operation).map_err(process_failure);
    let dir = Path::new(".");
    let response = match operation {
        Operation::Pack { comment, verify } => {
            let packing = data_tar::Packing { comment: comment.as_deref(), keep_owners: job.keep_owners, verify };
            serde_json::to_vec(&tar.and_then(|tar| Ok(data_tar::pack(dir, packing, &tar)?)))
        }
        Operation::Unpack => serde_json::to_vec(&tar.and_then(|tar| unpack_and_sync(tar, dir, &job))),
    };
    socket.write_all(&response?)
}

fn unpack_and_sync(tar: File, dir: &Path, job: &TarJob) -> Result<Option<String>, Failure> {
    // `syncfs` reports the write errors since this open. It is much faster than a sync of each file.
    let disk = File::open(dir).map_err(process_failure)?;
    let unpack = if job.keep_owners { data_tar::unpack_with_owners } else { data_tar::unpack };
    let comment = unpack(tar, dir)?;
    rustix::fs::syncfs(disk).map_err(|error| process_failure(error.into()))?;
    Ok(comment)
}

fn process_failure(error: io::Error) -> Failure {
    Failure::new(Code::Internal, format!("the worker's tar process failed: {error}"))
}
