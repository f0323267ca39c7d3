//! The names that tie an image to an archive.

use super::{Engine, Error, elements, short_hash};
use hyper::Method;
use serde_json::Value;
use std::path::Path;

/// Images loaded from archives are named `longshore.invalid/WORKER:ARCHIVE-FILE`. No registry can have this host name
/// (RFC 2606).
pub(crate) const ARCHIVE_IMAGE_PREFIX: &str = "longshore.invalid/";
const LOADING_SUFFIX: &str = "-loading";

impl Engine {
    /// Gives an image another name, which includes a tag.
    pub(crate) async fn tag(&self, image: &str, name: &str) -> Result<(), Error> {
        let (repository, tag) = name.rsplit_once(':').unwrap_or_default();
        self.post(&format!("/images/{image}/tag")).query("repo", repository).query("tag", tag).call().await.map(drop)
    }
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

/// Returns the name that the image with this [`archive_tag`] has until its load has finished.
pub(super) fn loading_tag(name: &str) -> String {
    format!("{}{LOADING_SUFFIX}", name.trim_end_matches(LOADING_SUFFIX))
}

/// Returns the name prefix of the images that this worker has loaded from its archive cache.
pub(super) fn tag_prefix(archives: &Path) -> String {
    format!("{ARCHIVE_IMAGE_PREFIX}{}:", short_hash(archives))
}

pub(crate) fn tags(image: &Value) -> Vec<String> {
    elements(&image["RepoTags"]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}
