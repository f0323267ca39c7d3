//! Receives an archive as its difference from a stored one (docs/internals/decisions/0038-differences.md).
//!
//! A difference is named by its digest, so two requests that overlap after a cut write the same bytes, and need no lock.

use super::Blobs;
use crate::resources::upload::{CHUNK_BYTES, TempFile, Upload, disk_failure};
use longshore_archive::parts::{self, StoredImage};
use longshore_archive::{Hashing, Inspection};
use longshore_delta::{Base, DecodeError, Signature, decode_upload};
use longshore_spawn::spawn_blocking;
use longshore_wire::{Code, Digest, Failure};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _, SeekFrom, Write};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::sync::Semaphore;

const EXTENSION: &str = "part";
/// A difference that has got no bytes for this long is removed.
const RESUME_TIME: Duration = Duration::from_hours(1);
/// Each job may take a core, and tens of MiB for a long list of files.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// One caller's upload.
#[derive(Clone)]
pub(crate) struct Difference {
    pub(crate) caller: String,
    pub(crate) app: String,
    pub(crate) digest: Digest,
}

/// What a difference gives.
pub(crate) enum Rebuilt {
    Stored(Box<Inspection>),
    /// The archive's digest and size, after a dry run.
    Measured(Digest, u64),
}

impl Blobs {
    /// Describes the images of an archive. Returns none if this node lacks it.
    pub(crate) async fn images(&self, archive: Digest) -> Result<Vec<StoredImage>, Failure> {
        let path = self.path(&archive);
        run(move || Ok(File::open(path).ok().and_then(|file| parts::images(&file).ok()).unwrap_or_default())).await
    }

    /// Returns the signature of an archive for a target with these parts, or `None` if this node cannot read it.
    pub(crate) async fn signature(
        &self,
        archive: Digest,
        wanted: BTreeSet<Digest>,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let path = self.path(&archive);
        let build = move || {
            let file = File::open(path).ok()?;
            let (_, mut shared) = parts::list(&file).ok()?;
            shared.retain(|part| wanted.contains(&Digest(part.sha256)));
            Some(Signature::build(&file, file.metadata().ok()?.len() as usize, &shared).ok()?.to_bytes())
        };
        run(move || Ok(build())).await
    }

    pub(crate) fn received_bytes(&self, difference: &Difference) -> u64 {
        fs::metadata(self.difference_path(difference)).map_or(0, |file| file.len())
    }

    pub(crate) fn discard(&self, difference: &Difference) {
        drop(TempFile::new(self.difference_path(difference)));
    }

    /// Writes a difference from `offset` on. What has arrived is kept if the sender is interrupted.
    ///
    /// # Errors
    /// [`Code::Conflict`] if bytes before `offset` are missing, or as [`Upload::receive`].
    pub(crate) async fn receive_difference(
        &self,
        difference: &Difference,
        offset: u64,
        reader: impl AsyncRead + Unpin,
    ) -> Result<(), Failure> {
        let (path, received) = (self.difference_path(difference), self.received_bytes(difference));
        if offset > received {
            let message = format!("this control node has only {received} bytes of the difference; continue from there");
            return Err(Failure::new(Code::Conflict, message));
        }
        let opened = File::options().write(true).create(true).truncate(false).open(&path);
        let file = opened.and_then(|mut file| file.seek(SeekFrom::Start(offset)).map(|_| file));
        let mut file = file.map_err(|error| disk_failure(&path, &error))?.into();
        let copied = self.upload("archive").copy(reader, (&mut file, &path), offset, |_| Ok(())).await;
        if copied.as_ref().is_err_and(|failure| !matches!(failure.code, Code::Timeout | Code::Corrupt)) {
            self.discard(difference);
        }
        copied.map(drop)
    }

    /// Applies a received difference to `base`, and stores the archive unless `is_dry_run`. Only a dry run that succeeds
    /// keeps the difference.
    ///
    /// # Errors
    /// [`Code::Corrupt`] for a wrong or malformed difference, [`Code::NotFound`] if this node lacks the base, or as
    /// [`Blobs::store`].
    pub(crate) async fn rebuild(
        &self,
        difference: Difference,
        base: Option<Digest>,
        is_dry_run: bool,
    ) -> Result<Rebuilt, Failure> {
        let blobs = self.clone();
        run(move || {
            let rebuilt = blobs.rebuild_blocking(&difference, base, is_dry_run);
            if !matches!(rebuilt, Ok(Rebuilt::Measured(..))) {
                blobs.discard(&difference);
            }
            rebuilt
        })
        .await
    }

    fn rebuild_blocking(
        &self,
        difference: &Difference,
        base: Option<Digest>,
        is_dry_run: bool,
    ) -> Result<Rebuilt, Failure> {
        let path = self.difference_path(difference);
        let mut input = File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                Failure::new(Code::Conflict, "an equal upload has ended meanwhile; send it again")
            }
            _ => disk_failure(&path, &error),
        })?;
        let mut hash = Hashing::new(io::sink());
        let hashed =
            io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, &input), &mut hash).and_then(|_| input.rewind());
        hashed.map_err(|error| disk_failure(&path, &error))?;
        if hash.finish().0 != difference.digest {
            return Err(Failure::new(Code::Corrupt, "difference rejected: its SHA-256 is not its id; send it again"));
        }
        let base: Box<dyn Base> = match base.map(|base| File::open(self.path(&base))) {
            Some(Ok(file)) => Box::new(file),
            Some(Err(_)) => {
                return Err(Failure::new(Code::NotFound, "this control node lacks the base of the difference"));
            }
            None => Box::new(Vec::new()),
        };
        if is_dry_run {
            let mut hash = Hashing::new(io::sink());
            self.decode(&input, &*base, &mut hash)?;
            let (digest, size) = hash.finish();
            return Ok(Rebuilt::Measured(digest, size));
        }
        let incoming = TempFile::new(self.incoming_path());
        let write_failure = |error| disk_failure(incoming.path(), &error);
        let mut file = File::create_new(incoming.path()).map_err(write_failure)?;
        self.decode(&input, &*base, &mut file)?;
        // The disk writes while the CPU hashes.
        let inspection = std::thread::scope(|scope| {
            let syncing = scope.spawn(|| file.sync_all());
            let inspection = self.inspect(&incoming, Some(&difference.app));
            syncing.join().expect("a sync does not panic").map_err(write_failure).and(inspection)
        })?;
        self.commit_inspected(&incoming, inspection).map(|inspection| Rebuilt::Stored(Box::new(inspection)))
    }

    fn decode(&self, input: &File, base: &dyn Base, out: &mut dyn Write) -> Result<(), Failure> {
        let mut out = BoundedWriter { out, upload: self.upload("archive"), bytes: 0, failure: None };
        let decoded = decode_upload(BufReader::with_capacity(CHUNK_BYTES, input), base, &mut out);
        decoded.map_err(|error| {
            let reason = match error {
                DecodeError::DamagedBase => {
                    "it does not match the stored archive that it is based on; upload the whole archive".to_owned()
                }
                other => other.to_string(),
            };
            out.failure.unwrap_or_else(|| Failure::new(Code::Corrupt, format!("difference rejected: {reason}")))
        })
    }

    /// Blocks.
    pub(super) fn remove_abandoned_differences(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.inner.incoming_dir)?.flatten() {
            let idle_time = entry.metadata().and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
            if entry.path().extension().is_some_and(|it| it == EXTENSION) && idle_time > Some(RESUME_TIME) {
                drop(TempFile::new(entry.path()));
            }
        }
        Ok(())
    }

    fn difference_path(&self, Difference { caller, app, digest }: &Difference) -> PathBuf {
        let name = Digest(Sha256::digest(longshore_wire::encode(&(caller, app, digest))).into());
        self.inner.incoming_dir.join(format!("{name}.{EXTENSION}"))
    }
}

/// Applies the limits of an upload to a rebuilt archive, which may be far larger than its difference.
struct BoundedWriter<'a> {
    out: &'a mut dyn Write,
    upload: Upload<'a>,
    bytes: u64,
    failure: Option<Failure>,
}

impl Write for BoundedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len() as u64;
        let write_failure = |error| disk_failure("the rebuilt archive".as_ref(), &error);
        let written =
            self.upload.check_size(self.bytes).and_then(|()| self.out.write_all(bytes).map_err(write_failure));
        self.failure = written.err();
        if self.failure.is_some() { Err(io::ErrorKind::Other.into()) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

async fn run<T: Send + 'static>(job: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Result<T, Failure> {
    let permit = PERMITS.acquire().await;
    let job = move || {
        let _permit = permit;
        job()
    };
    spawn_blocking(job).await.map_err(|_| {
        Failure::new(
            Code::Internal,
            "failed to process the uploaded difference; see the control node's log, and deploy again",
        )
    })?
}
