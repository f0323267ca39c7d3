//! Reads an image file that has only the OCI layout, as `podman save --format oci-archive` and `docker buildx` write it.
//!
//! Docker before 25 loads no such file, and its index could set tags. With a `manifest.json`, every engine loads it.

use super::elements;
use super::image::MAX_MANIFEST_BYTES;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::path::Path;

pub(crate) const INDEX_FILE: &str = "index.json";
/// The file's index may lead to an index of platforms, and that one to the image's manifest.
const MAX_INDEX_DEPTH: usize = 2;
/// This machine's CPU, as images name it.
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Returns the image for this machine as an element of `manifest.json`.
pub(crate) fn list_images(saved: &File) -> io::Result<Vec<Value>> {
    let mut document = read_json(saved, INDEX_FILE)?;
    for _ in 0..MAX_INDEX_DEPTH {
        // An attestation has the architecture `unknown`.
        let is_usable =
            |entry: &&Value| entry["platform"]["architecture"].as_str().is_none_or(|cpu| cpu == ARCHITECTURE);
        let mut paths: Vec<_> = elements(&document["manifests"]).iter().filter(is_usable).map(blob_path).collect();
        // An image is listed once for each of its tags.
        paths.dedup();
        let [path] = &paths[..] else {
            let count = paths.len();
            return Err(io::Error::other(format!(
                "the image file has {count} images for {ARCHITECTURE}, expected one"
            )));
        };
        document = read_json(saved, path)?;
        if document["config"].is_object() {
            let layers: Vec<_> = elements(&document["layers"]).iter().map(blob_path).collect();
            return Ok(vec![json!({"Config": blob_path(&document["config"]), "Layers": layers})]);
        }
    }
    Ok(Vec::new())
}

fn blob_path(descriptor: &Value) -> String {
    format!("blobs/{}", descriptor["digest"].as_str().unwrap_or_default().replace(':', "/"))
}

fn read_json(mut saved: &File, path: &str) -> io::Result<Value> {
    saved.rewind()?;
    for entry in tar::Archive::new(saved).entries_with_seek()? {
        let entry = entry?;
        if Path::new(".").join(entry.path()?) == Path::new(".").join(path) {
            return Ok(serde_json::from_reader(io::BufReader::new(entry.take(MAX_MANIFEST_BYTES)))?);
        }
    }
    Err(io::Error::other(format!("the image file lacks {path}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(files: &[(&str, Value)]) -> Result<Vec<Value>, String> {
        let mut archive = tar::Builder::new(tempfile::tempfile().unwrap());
        for (path, content) in files {
            let (mut header, content) = (tar::Header::new_gnu(), content.to_string());
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, content.as_bytes()).unwrap();
        }
        list_images(&archive.into_inner().unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_index_leads_to_the_one_image_for_this_machine() {
        let entry = |digest: &str, cpu: &str| json!({"digest": digest, "platform": {"architecture": cpu}});
        let files = [
            (INDEX_FILE, json!({"manifests": [{"digest": "sha256:1"}, {"digest": "sha256:1"}]})),
            ("blobs/sha256/1", json!({"manifests": [entry("sha256:9", "unknown"), entry("sha256:2", ARCHITECTURE)]})),
            ("blobs/sha256/2", json!({"config": {"digest": "sha256:3"}, "layers": [{"digest": "sha256:4"}]})),
        ];
        assert_eq!(list(&files), Ok(vec![json!({"Config": "blobs/sha256/3", "Layers": ["blobs/sha256/4"]})]));
        assert_eq!(list(&files[..2]).unwrap_err(), "the image file lacks blobs/sha256/2");
        let foreign = list(&[(INDEX_FILE, json!({"manifests": [entry("sha256:1", "s390x")]}))]);
        assert!(foreign.unwrap_err().contains("has 0 images for"));
    }
}
