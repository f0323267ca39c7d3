//! Encodes an archive against the app's newest version in the cluster, and uploads that difference through cuts.

use crate::client::progress_reader;
use crate::output::{self, Progress};
use anyhow::Context as _;
use longshore_api::apps::Deployed;
use longshore_api::uploads::{self, SendQuery, SignatureRequest};
use longshore_api::{Client, Code, Error};
use longshore_archive::Hashing;
use longshore_archive::parts::{self, StoredImage};
use longshore_delta::{Signature, encode_upload};
use longshore_spawn::spawn_blocking;
use longshore_wire::Digest;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::io::InspectReader;

/// A control node may have to read gigabytes for a signature.
const SIGNATURE_TIMEOUT: Duration = Duration::from_mins(10);
/// An upload is given up after this many attempts in a row that have added nothing.
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 8;

pub(super) struct Difference {
    app: String,
    base: Option<Digest>,
    file: Arc<File>,
    id: String,
    size: u64,
    archive_size: u64,
    label: String,
}

/// Returns the images of an app's newest version, or none if the cluster does not tell. Blocks.
pub(super) fn stored_images(client: &Client, app: &str) -> Vec<StoredImage> {
    let listed = tokio::runtime::Handle::current().block_on(async { client.call(uploads::IMAGES, [app]).await });
    let convert = |image: uploads::StoredImage| {
        let references = BTreeSet::from_iter(image.references);
        Some(StoredImage { sha256: image.sha256.parse().ok()?, size: image.size, config: image.config, references })
    };
    listed.unwrap_or_default().into_iter().filter_map(convert).collect()
}

impl Difference {
    /// Returns `None` if the cluster takes no differences, or no longer has the `omitted` images.
    pub(super) async fn encode(
        client: &Client,
        source: &Path,
        archive: &File,
        omitted: BTreeSet<Digest>,
    ) -> anyhow::Result<Option<Self>> {
        // The control node says what is wrong with an invalid archive.
        let Ok((manifest, parts)) = parts::list(archive) else { return Ok(None) };
        let request = SignatureRequest { parts: parts.iter().map(|part| Digest(part.sha256).to_string()).collect() };
        let call = client.call(uploads::SIGNATURE, [&manifest.name]).body(&request).timeout(SIGNATURE_TIMEOUT);
        let response = match call.send().await {
            Err(error) if error.status().is_some() => return Ok(None),
            response => response?.bytes().await?,
        };
        let parse = |(base, rest): (&[u8; 32], &[u8])| Some((Some(Digest(*base)), Signature::from_bytes(rest)?));
        let (base, signature) = response.split_first_chunk().and_then(parse).unwrap_or_default();
        if parts.iter().any(|part| omitted.contains(&Digest(part.sha256)) && signature.find_part(part).is_none()) {
            return Ok(None);
        }
        let (archive, archive_size) = (archive.try_clone()?, archive.metadata()?.len());
        let mut progress = Progress::new(format!("comparing {}", source.display()), archive_size);
        let encode = move || {
            let file = tempfile::tempfile()?;
            let mut out = Hashing::new(BufWriter::new(&file));
            let target = (&archive as _, archive_size as usize);
            encode_upload(target, &parts, &signature, &mut out, &mut |done| progress.set(done as u64))?;
            out.flush()?;
            let (digest, size) = out.finish();
            std::io::Result::Ok((file, digest.to_string(), size))
        };
        let (file, id, size) = spawn_blocking(encode).await?.context("cannot write a temporary file")?;
        let label = format!("deploying {}", source.display());
        Ok(Some(Self { app: manifest.name, base, file: Arc::new(file), id, size, archive_size, label }))
    }

    /// Sends what the control node lacks of the difference, and adds that to `uploaded_bytes`. Returns `None` if the
    /// control node cannot use it.
    pub(super) async fn send(
        &self,
        client: &Client,
        query: SendQuery,
        uploaded_bytes: &mut u64,
    ) -> anyhow::Result<Option<Deployed>> {
        let query = SendQuery { base: self.base.map(|base| base.to_string()), ..query };
        let (mut attempts, mut most_received) = (0, 0);
        let mut can_resume = true;
        loop {
            let sent = Arc::default();
            let attempt = async {
                let received = client.call(uploads::SHOW, [&self.app, &self.id]).await?.bytes;
                if received > most_received {
                    (attempts, most_received) = (0, received);
                }
                // The last byte always goes, because the time to rebuild the archive counts from it.
                let offset = if can_resume { received.min(self.size.saturating_sub(1)) } else { 0 };
                self.send_from(client, SendQuery { offset, ..query.clone() }, Arc::clone(&sent)).await
            };
            let result = attempt.await;
            *uploaded_bytes += sent.load(Ordering::Relaxed);
            let error = match result {
                Ok(deployed) => return Ok(Some(deployed)),
                Err(error) => error,
            };
            attempts += 1;
            match (error.status(), error.code()) {
                // A load balancer has chosen another control node.
                (Some(_), Code::Conflict) if can_resume => can_resume = false,
                (Some(_), Code::NotFound | Code::Corrupt | Code::NoSpace) => return Ok(None),
                (None | Some(408 | 502 | 504), _) if attempts < MAX_ATTEMPTS_WITHOUT_PROGRESS => {
                    output::message(&format!("the upload was interrupted, and will resume: {error}"));
                    tokio::time::sleep(Duration::from_millis(250) * (1 << (attempts - 1))).await;
                }
                _ => return Err(error.into()),
            }
        }
    }

    async fn send_from(&self, client: &Client, query: SendQuery, sent: Arc<AtomicU64>) -> Result<Deployed, Error> {
        let mut progress = Progress::new(self.label.clone(), self.size);
        progress.set(query.offset);
        let content = InspectReader::new(
            progress_reader(Arc::clone(&self.file), query.offset, progress),
            move |bytes: &[u8]| {
                sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            },
        );
        let call = client.call(uploads::SEND, [&self.app, &self.id]).query(&query);
        call.upload_encoded(content, self.size - query.offset, self.archive_size).await
    }
}
