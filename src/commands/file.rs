//! `longshore file`: sends files to workers and fetches files from them.

use super::forward::{explain, lost, worker_streams};
use super::{Remote, fleet};
use crate::args::file::{FetchFile, File};
use crate::error::Failed;
use crate::output::{self, Format, OutputFile, Progress, size};
use anyhow::Context as _;
use longshore_archive::Hashing;
use longshore_wire::file::{DIGEST, FileHead, FileRead};
use longshore_wire::{Digest, class, decode, encode};
use serde::Serialize;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;
use tokio::time::sleep;

/// The delay before an interrupted download is resumed.
const AGAIN: Duration = Duration::from_millis(500);
const CHUNK: usize = 64 * 1024;
/// The maximum size of the encoded [`FileHead`].
const MAX_HEAD: u32 = 64 * 1024;

pub(crate) async fn file(remote: &Remote, args: File) -> anyhow::Result<()> {
    match args {
        File::Send(args) => fleet::send(remote, &args).await,
        File::Fetch(args) => fetch(remote, &args).await,
    }
}

/// Downloads a file from a worker. The destination is written only once the download is complete and verified.
async fn fetch(remote: &Remote, args: &FetchFile) -> anyhow::Result<()> {
    let name = Path::new(&args.path).file_name().ok_or_else(|| Failed::usage("name a file, not a directory"))?;
    let target = match &args.local {
        Some(local) if local.is_dir() => local.join(name),
        Some(local) => local.clone(),
        None => PathBuf::from(name),
    };
    let mut out = OutputFile::create(&target)?;
    let mut fetching = Fetching { remote, args, file: Hashing::new(out.file()), progress: None };
    let (head, expected) = fetching.run().await?;
    let (found, bytes) = fetching.file.finish();
    if found != expected {
        anyhow::bail!("{} has changed on {} while it was read; fetch it again", args.path, args.node);
    }
    // Mask the mode that the worker reports, so that it cannot plant a setuid or setgid file owned by this user.
    let mode = out.existing_mode().unwrap_or(head.mode & 0o777);
    let is_stdout = out.is_stdout();
    match out.commit(mode) {
        // The download is complete and verified; the reader of the pipe just closed it early.
        Err(error) if is_stdout && error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) => {}
        result => result?,
    }
    match remote.format {
        _ if is_stdout => Ok(()),
        Format::Json => output::json(&Fetched { path: target, size: bytes, sha256: found }),
        _ => output::line(&format!("{} ({})", target.display(), size(bytes))),
    }
}

#[derive(Serialize)]
struct Fetched {
    path: PathBuf,
    size: u64,
    sha256: Digest,
}

struct Fetching<'a> {
    remote: &'a Remote,
    args: &'a FetchFile,
    file: Hashing<&'a mut std::fs::File>,
    progress: Option<Progress>,
}

impl Fetching<'_> {
    /// Downloads the file, resuming after interruptions. Returns the metadata and SHA-256 that the worker reports.
    async fn run(&mut self) -> anyhow::Result<(FileHead, Digest)> {
        let mut moved = Instant::now();
        loop {
            let before = self.file.count();
            let error = match self.follow().await {
                Ok(done) => {
                    self.progress = None;
                    return Ok(done);
                }
                Err(error) => error,
            };
            if self.file.count() > before {
                moved = Instant::now();
            }
            let may_pass = error.downcast_ref::<Failed>().is_some_and(Failed::is_temporary);
            if self.file.count() == 0 || !may_pass || moved.elapsed() >= self.remote.api.timeout() {
                return Err(error);
            }
            sleep(AGAIN).await;
        }
    }

    /// Makes one download attempt over a new connection, starting at the current offset.
    async fn follow(&mut self) -> anyhow::Result<(FileHead, Digest)> {
        let session = worker_streams(&self.remote.api, &self.args.node).await?;
        let offset = self.file.count();
        let wish = FileRead { caller: String::new(), path: self.args.path.clone(), offset };
        let stream = session.open(class::FILE_READ, encode(&wish)).await;
        let mut stream = stream.map_err(|failure| explain(&session, &failure))?;
        let broken = |error: io::Error| lost(&session, &error);

        let length = stream.read_u32().await.map_err(broken)?.min(MAX_HEAD);
        let mut head = vec![0; usize::try_from(length)?];
        stream.read_exact(&mut head).await.map_err(broken)?;
        let head: FileHead = decode(&head)?;
        let what = || format!("fetching {}", output::plain(&self.args.path));
        let progress = self.progress.get_or_insert_with(|| Progress::new(what(), head.size));
        let mut content = (&mut stream).take(head.size.saturating_sub(offset));
        let mut buffer = vec![0; CHUNK];
        loop {
            let count = content.read(&mut buffer).await.map_err(broken)?;
            if count == 0 {
                break;
            }
            self.file.write_all(&buffer[..count]).context("cannot write the file")?;
            progress.set(self.file.count());
        }
        let mut digest = [0; DIGEST];
        stream.read_exact(&mut digest).await.map_err(broken)?;
        Ok((head, Digest(digest)))
    }
}
