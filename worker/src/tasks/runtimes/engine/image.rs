//! Provides a flow's image to the engine, by pulling it from a registry or loading it from a file in the archive.

use super::pull::{Pull, PullPolicy};
use super::{Engine, Error, RegistryLogin, choice, elements, oci, short_hash};
use hyper::Method;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::net::unix::pipe::Receiver;

/// Images loaded from archives are named `longshore.invalid/WORKER:ARCHIVE-FILE`. No registry can have this host name
/// (RFC 2606).
pub(crate) const ARCHIVE_IMAGE_PREFIX: &str = "longshore.invalid/";
/// The file in a saved image that lists its layers and tags.
const MANIFEST_FILE: &str = "manifest.json";
pub(crate) const MAX_MANIFEST_BYTES: u64 = 1024 * 1024;
/// Other files in a saved image from which an engine would read tags.
const TAG_FILES: [&str; 3] = ["repositories", oci::INDEX_FILE, "oci-layout"];
/// Long enough to load the largest archive on a slow disk.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1800);

/// Pulls or loads the image unless the engine already has it. Returns the image's name in the engine.
/// `progress` counts the engine's progress messages.
pub(crate) async fn ensure_present(
    engine: &Engine,
    archive: &Path,
    image: &str,
    login: Option<&RegistryLogin>,
    progress: &AtomicU64,
) -> Result<String, Error> {
    match image.strip_prefix("./") {
        _ if image.contains("..") => Err(Error::other("the image name must not contain '..'")),
        Some(file) => load(engine, archive, file.trim_start_matches('/'), progress).await,
        None => {
            Pull { engine, archive, name: image, policy: PullPolicy::Missing, platform: None, login, progress }
                .provide()
                .await
        }
    }
}

/// Loads a `docker save` file from an archive into the engine, unless already loaded. Returns the image's name.
pub(crate) async fn load(engine: &Engine, archive: &Path, file: &str, progress: &AtomicU64) -> Result<String, Error> {
    let name = archive_tag(archive, file);
    if engine.image(&name).await.is_ok() {
        return Ok(name);
    }
    let saved = File::open(archive.join(file))?;
    let (reader, writer) = io::pipe()?;
    let new_name = name.clone();
    let request =
        engine.post("/images/load?quiet=false").tar(Receiver::from_owned_fd(reader.into())?).timeout(LOAD_TIMEOUT);
    let retag_task = longshore_spawn::spawn_blocking(move || retag(&saved, &new_name, writer));
    let load = async { request.send().await?.follow_progress(LOAD_TIMEOUT, "the load has stalled", progress).await };
    let marker = choice::no_space_path(archive.parent().unwrap_or(archive), &name);
    let loaded = engine.within_budget(&marker, Box::pin(load)).await;
    match retag_task.await.map_err(io::Error::other)? {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Error::other(&format!("{error}; write the file with `docker save`, and do not compress it")))
        }
        _ => loaded.map(|()| name),
    }
}

/// Copies a saved image, replacing all its tags with `name`. With its original tags it could overwrite any image on the
/// machine, including one that runs as root.
fn retag(saved: &File, name: &str, out: impl Write) -> io::Result<()> {
    let mut copy = tar::Builder::new(out);
    let mut images = Vec::<Value>::new();
    let mut has_index = false;
    for entry in tar::Archive::new(saved).entries()? {
        let entry = entry.map_err(|_| io::Error::other("the image file is not a tar file"))?;
        let path = entry.path()?.into_owned();
        let kind = entry.header().entry_type();
        let mut header = tar_header(kind, if kind.is_file() { entry.size() } else { 0 });
        match path.file_name().and_then(|name| name.to_str()) {
            Some(MANIFEST_FILE) => {
                images = serde_json::from_reader(io::BufReader::new(entry.take(MAX_MANIFEST_BYTES)))?
            }
            Some(file) if TAG_FILES.contains(&file) => has_index |= file == oci::INDEX_FILE,
            Some(_) if kind.is_file() => copy.append_data(&mut header, &path, entry)?,
            // A layer that occurs twice in the image is stored as a symlink.
            Some(_) if kind.is_symlink() => {
                copy.append_link(&mut header, &path, entry.link_name()?.unwrap_or_default())?
            }
            _ => {}
        }
    }
    if images.is_empty() && has_index {
        images = oci::list_images(saved)?;
    }
    let [image] = images.as_slice() else {
        return Err(io::Error::other(format!("the image file contains {} images, expected one", images.len())));
    };
    let manifest = json!([{"Config": image["Config"], "Layers": image["Layers"], "RepoTags": [name]}]).to_string();
    copy.append_data(
        &mut tar_header(tar::EntryType::Regular, manifest.len() as u64),
        MANIFEST_FILE,
        manifest.as_bytes(),
    )?;
    copy.finish()
}

fn tar_header(kind: tar::EntryType, size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o600);
    header
}

/// Removes the images that were loaded from archives that are no longer in the cache directory.
pub(crate) async fn remove_unused(engine: &Engine, archives: &Path) -> Result<(), Error> {
    let images = engine.get("/images/json").call().await?;
    let prefix = tag_prefix(archives);
    let mut result = Ok(());
    for name in elements(&images).iter().flat_map(tags) {
        let digest = name.strip_prefix(&prefix).and_then(|tag| tag.split('-').next());
        if digest.is_some_and(|digest| !archives.join(digest).exists()) {
            result = result.and(engine.request(Method::DELETE, &format!("/images/{name}")).call().await.map(drop));
        }
    }
    result
}

/// Returns the name for an image that belongs to an archive, and is removed with it. `key` tells its images apart.
pub(crate) fn archive_tag(archive: &Path, key: &str) -> String {
    let digest = archive.file_name().unwrap_or_default();
    format!("{}{}-{}", tag_prefix(archive.parent().unwrap_or(archive)), digest.display(), short_hash(key.as_ref()))
}

/// Returns the name prefix of the images that this worker has loaded from its archive cache.
fn tag_prefix(archives: &Path) -> String {
    format!("{ARCHIVE_IMAGE_PREFIX}{}:", short_hash(archives))
}

pub(crate) fn tags(image: &Value) -> Vec<String> {
    elements(&image["RepoTags"]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}
