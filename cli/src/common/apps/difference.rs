//! Encodes an archive against the app's newest version in the cluster, and uploads that difference through cuts.

use crate::client::progress_reader;
use crate::output::{self, Progress};
use anyhow::Context as _;
use longshore_api::apps::Deployed;
use longshore_api::uploads::{self, SendQuery, SignatureRequest};
use longshore_api::{Client, Code, Error, ErrorKind, Outcome};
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
use std::time::Duration;

/// A control node may have to read gigabytes for a signature.
const SIGNATURE_TIMEOUT: Duration = Duration::from_mins(10);
/// An upload is given up after this many attempts in a row that have added nothing.
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 8;
/// The same for attempts that have lost what was received.
const MAX_CONFLICTS: u32 = 4;

pub(super) struct Difference {
    app: String,
    base: Option<Digest>,
    file: Arc<File>,
    id: String,
    size: u64,
    archive_size: u64,
    source: String,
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

/// Returns `None` if the cluster takes no differences.
async fn fetch_signature(client: &Client, app: &str, request: &SignatureRequest) -> Result<Option<Vec<u8>>, Error> {
    let mut attempts = 0;
    loop {
        let call = client.call(uploads::SIGNATURE, [app]).body(request).timeout(SIGNATURE_TIMEOUT);
        let error = match async { call.send().await?.bytes().await }.await {
            Ok(response) => return Ok(Some(response.into())),
            Err(error) => error,
        };
        attempts += 1;
        // A proxy may forbid routes that it does not know.
        if matches!((error.status(), error.kind()), (Some(404 | 405), _) | (Some(403), ErrorKind::Protocol)) {
            explain_whole_upload("the cluster takes no differences");
            return Ok(None);
        }
        if !wait_to_retry(&error, attempts).await {
            return Err(error);
        }
    }
}

/// Returns false at once if the connection has not been cut, or too often.
async fn wait_to_retry(error: &Error, attempts: u32) -> bool {
    let is_cut = match error.status() {
        None | Some(408 | 502 | 504) => true,
        // Only a proxy's response, because the cluster would refuse the same request again.
        Some(503) => error.kind() == ErrorKind::Protocol,
        Some(_) => false,
    };
    if !is_cut || attempts >= MAX_ATTEMPTS_WITHOUT_PROGRESS {
        return false;
    }
    output::message(&format!("the upload was interrupted, and will resume: {}", error.message()));
    tokio::time::sleep(Duration::from_millis(250) * (1 << (attempts - 1))).await;
    true
}

fn explain_whole_upload(cause: &str) {
    output::message(&format!("the whole archive is needed: {cause}"));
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
        let Some(response) = fetch_signature(client, &manifest.name, &request).await? else { return Ok(None) };
        let parse = |(base, rest): (&[u8; 32], &[u8])| Some((Some(Digest(*base)), Signature::from_bytes(rest)?));
        let (base, signature) = response.split_first_chunk().and_then(parse).unwrap_or_default();
        if parts.iter().any(|part| omitted.contains(&Digest(part.sha256)) && signature.find_part(part).is_none()) {
            explain_whole_upload("the app's newest version has changed meanwhile");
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
        let source = source.display().to_string();
        Ok(Some(Self { app: manifest.name, base, file: Arc::new(file), id, size, archive_size, source }))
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
        let (mut unanswered, mut interrupted_offset) = (None, None);
        loop {
            let attempt = async {
                let received = client.call(uploads::SHOW, [&self.app, &self.id]).await?.bytes;
                *uploaded_bytes += interrupted_offset.take().map_or(0, |offset| received.saturating_sub(offset));
                if received > most_received {
                    (attempts, most_received) = (0, received);
                }
                // The last byte always goes, because the time to rebuild the archive counts from it.
                let offset = if can_resume { received.min(self.size.saturating_sub(1)) } else { 0 };
                let result = self.send_from(client, SendQuery { offset, ..query.clone() }).await;
                if result.as_ref().is_err_and(|error| error.kind() != ErrorKind::Api) {
                    interrupted_offset = Some(offset);
                } else {
                    *uploaded_bytes += self.size - offset;
                }
                result
            };
            let error = match attempt.await {
                Ok(deployed) => return Ok(Some(deployed)),
                Err(error) => error,
            };
            attempts += 1;
            match (error.status(), error.code()) {
                // A load balancer has chosen another control node, or an equal upload has used the difference up.
                (Some(_), Code::Conflict) if attempts < MAX_CONFLICTS => can_resume = false,
                (Some(_), Code::NotFound | Code::Corrupt | Code::NoSpace) => {
                    explain_whole_upload(error.message());
                    return Ok(None);
                }
                _ if wait_to_retry(&error, attempts).await => {
                    if error.outcome() == Outcome::Unknown && !query.dry_run {
                        unanswered = Some(error);
                    }
                }
                // The failure of a retry does not prove that an earlier attempt has deployed nothing.
                _ => {
                    let advice = if most_received > 0 && error.status().is_none() {
                        "; the same command resumes the upload"
                    } else {
                        ""
                    };
                    let message = format!("{}{advice}", error.message());
                    return Err(unanswered.unwrap_or(error).with_message(message).into());
                }
            }
        }
    }

    async fn send_from(&self, client: &Client, query: SendQuery) -> Result<Deployed, Error> {
        let verb = if query.dry_run { "uploading the changes of" } else { "deploying" };
        let mut progress = Progress::new(format!("{verb} {}", self.source), self.size);
        progress.set(query.offset);
        let content = progress_reader(Arc::clone(&self.file), query.offset, progress);
        let call = client.call(uploads::SEND, [&self.app, &self.id]).query(&query);
        call.upload_encoded(content, self.size - query.offset, self.archive_size).await
    }
}
