//! The names under which containers get their images, and which `docker ps` shows.
//!
//! Such a name depends only on the image's id and its name in the Compose file, so it changes when the id would. It is
//! set again before each use, because a prune may remove it.

use super::image::{ARCHIVE_IMAGE_PREFIX, tags};
use super::{Engine, Error, elements};
use serde_json::Value;
use std::collections::BTreeSet;

pub(super) const PREFIX: &str = "longshore.local/";
const ID_DIGITS: usize = 12;

impl Engine {
    /// Gives an image a name such as `longshore.local/postgres:16-3f2a9c1b2d3e`, and returns that.
    pub(crate) async fn add_display_name(&self, image: &Value, name: &str) -> Result<String, Error> {
        let id = image["Id"].as_str().unwrap_or_default();
        let (repository, tag) = display_name(name, id);
        let name = format!("{repository}:{tag}");
        if !tags(image).contains(&name) {
            self.tag(id, &name).await?;
        }
        Ok(name)
    }

    /// Removes the display names of the images that no container uses, and no version refers to by a name or an id.
    pub(super) async fn remove_display_names(&self, needed_ids: &BTreeSet<String>) -> Result<(), Error> {
        let images = self.get("/images/json").call().await?;
        let containers = self.get("/containers/json?all=true").call().await?;
        for image in elements(&images) {
            let is_needed = image["Id"].as_str().is_some_and(|id| needed_ids.contains(id))
                || tags(image).iter().any(|name| name.starts_with(ARCHIVE_IMAGE_PREFIX))
                || elements(&containers).iter().any(|container| container["ImageID"] == image["Id"]);
            for name in tags(image).iter().filter(|name| name.starts_with(PREFIX) && !is_needed) {
                self.delete(&format!("/images/{name}")).await?;
            }
        }
        Ok(())
    }
}

/// Returns the repository and the tag.
fn display_name(name: &str, id: &str) -> (String, String) {
    let last = name.split('@').next().and_then(|name| name.rsplit('/').next()).unwrap_or_default();
    let (repository, tag) = last.split_once(':').unwrap_or((last, "latest"));
    // A service's name, which stands for a built image, is less restricted than a repository's.
    let words = repository.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let repository = Vec::from_iter(words).join("-").to_lowercase();
    let repository = if repository.is_empty() { "image" } else { &repository };
    (format!("{PREFIX}{repository:.100}"), format!("{tag:.100}-{:.ID_DIGITS$}", id.trim_start_matches("sha256:")))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_display_name_is_a_valid_name_that_resembles_the_original() {
        for (name, repository, tag) in
            [("r:5000/team/web:1.2", "web", "1.2"), ("pg@sha256:00", "pg", "latest"), ("_My.Job", "my-job", "latest")]
        {
            let expected = (format!("longshore.local/{repository}"), format!("{tag}-0123456789ab"));
            assert_eq!(super::display_name(name, "sha256:0123456789abcdef"), expected);
        }
    }
}
