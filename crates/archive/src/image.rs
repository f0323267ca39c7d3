//! Reads the file of a container image, and writes it in the normal form (docs/internals/decisions/0056-images.md).
//!
//! The input is what `docker save` writes, or an OCI layout. The normal form is a tar with fixed headers:
//!
//! ```text
//! manifest.json   CONFIG_DIGEST.json   DIFF_ID.tar …
//! ```
//!
//! These bytes must never change: an unchanged image must not make a new version of its app.

mod files;
mod partial;
#[cfg(test)]
pub(crate) mod tests;

use crate::Hashing;
use crate::compose::items;
use crate::data_tar::decompress;
use crate::digest::buffered;
use files::Files;
use longshore_wire::Digest;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek, Write};
use tar::{Builder, Header};

/// This machine's CPU, as images name it.
pub const OWN_ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
const MANIFEST_FILE: &str = "manifest.json";
const INDEX_FILE: &str = "index.json";
/// The file's index may lead to an index of platforms, and that one to the image's manifest.
const MAX_INDEX_DEPTH: usize = 2;
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("the image file is not a tar file, or is cut short")]
    NotTar,
    #[error("the image file lacks {0}")]
    Incomplete(String),
    #[error("the image file has an invalid {0}")]
    Invalid(String),
    #[error("the image file contains {0} images, expected one")]
    NotOneImage(usize),
    #[error("the image file has no image for {0}")]
    NoPlatform(String),
    #[error("the layer sha256:{0} is damaged")]
    DamagedLayer(Digest),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An image whose configuration and layers are all in its file.
pub struct SavedImage {
    files: Files,
    /// As it was saved, because its digest identifies the image.
    config_bytes: Vec<u8>,
    pub config: Value,
    pub layers: Vec<Layer>,
}

pub struct Layer {
    /// The digest of its uncompressed content.
    pub diff_id: Digest,
    /// The layer's size in the image file, where it may be compressed.
    pub size: u64,
    path: String,
}

/// Returns the CPU of a platform such as `linux/arm64/v8` or `linux/x86_64`, as images name it.
pub fn architecture_of(platform: &str) -> Option<&str> {
    Some(match platform.split('/').find(|part| *part != "linux")? {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "armhf" | "armel" => "arm",
        "i386" => "386",
        other => other,
    })
}

impl SavedImage {
    /// Finds the file's image for `architecture`, or else its only one. Reads no layer.
    ///
    /// # Errors
    /// Fails if there is no such image, or a part of it is missing.
    pub fn open(file: File, architecture: &str) -> Result<Self, ImageError> {
        let files = Files::list(file)?;
        let listed = if files.contains(MANIFEST_FILE) { files.json(MANIFEST_FILE)? } else { Value::Null };
        let is_wanted =
            |image: &Value| files.json(text(&image["Config"])).is_ok_and(|it| it["architecture"] == architecture);
        let image = match items(&listed) {
            [image] if is_wanted(image) => image.clone(),
            // The containerd image store lists only its own platform there.
            [image] => find_in_index(&files, architecture).unwrap_or_else(|_| image.clone()),
            [] if files.contains(INDEX_FILE) => find_in_index(&files, architecture)?,
            images => return Err(ImageError::NotOneImage(images.len())),
        };
        let (config, config_bytes) = (files.json(text(&image["Config"]))?, files.bytes(text(&image["Config"]))?);
        let (diff_ids, paths) = (items(&config["rootfs"]["diff_ids"]), items(&image["Layers"]));
        let invalid = || ImageError::Invalid("list of layers".to_owned());
        if diff_ids.len() != paths.len() {
            return Err(invalid());
        }
        let mut layers = Vec::new();
        for (diff_id, path) in diff_ids.iter().map(text).zip(paths.iter().map(text)) {
            let diff_id = diff_id.trim_start_matches("sha256:").parse().map_err(|_| invalid())?;
            layers.push(Layer { diff_id, size: files.open(path)?.limit(), path: path.to_owned() });
        }
        Ok(Self { files, config_bytes, config, layers })
    }

    pub fn architecture(&self) -> &str {
        text(&self.config["architecture"])
    }

    /// Returns the size of the layers as they were saved.
    pub fn size(&self) -> u64 {
        distinct(&self.layers).map(|layer| layer.size).sum()
    }

    /// Estimates the room that a layer takes in an engine, where even a tiny file needs a whole block. Reads the layer.
    pub fn unpacked_size(&self, layer: &Layer) -> u64 {
        let measure = || -> Result<u64, ImageError> {
            let mut tar = tar::Archive::new(decompress(self.files.open(&layer.path)?)?);
            tar.entries()?.map(|entry| Ok(entry?.size().div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES))).sum()
        };
        // The engine may read a format that this does not.
        measure().unwrap_or(layer.size)
    }

    /// Writes the normal form. Calls `on_layer` with the saved size of each layer that is done.
    ///
    /// # Errors
    /// Fails if a layer is not the one that the configuration names.
    pub fn write_normal(&self, out: impl Write + Seek, on_layer: &mut dyn FnMut(u64)) -> Result<(), ImageError> {
        let mut tar = self.write_head(out, &[])?;
        for layer in distinct(&self.layers) {
            let mut header = header(0);
            let mut entry = tar.append_writer(&mut header, layer.file_name())?;
            let mut content = Hashing::new(decompress(self.files.open(&layer.path)?)?);
            match io::copy(&mut buffered(&mut content, u64::MAX), &mut entry) {
                Ok(_) if content.finish().0 == layer.diff_id => entry.finish()?,
                Err(error) if error.raw_os_error().is_some() => return Err(error.into()),
                _ => return Err(ImageError::DamagedLayer(layer.diff_id)),
            }
            on_layer(layer.size);
        }
        Ok(tar.into_inner()?.flush()?)
    }

    /// Writes the same form with the layers as they were saved. `names` replace the image's own, with which a load could
    /// overwrite any image on the machine.
    ///
    /// # Errors
    /// Fails if reading or writing does.
    pub fn write_as_saved(&self, out: impl Write, names: &[&str]) -> Result<(), ImageError> {
        let mut tar = self.write_head(out, names)?;
        for layer in distinct(&self.layers) {
            self.append_as_saved(&mut tar, &layer.file_name(), layer)?;
        }
        Ok(tar.into_inner()?.flush()?)
    }

    fn append_as_saved(&self, tar: &mut Builder<impl Write>, path: &str, layer: &Layer) -> Result<(), ImageError> {
        Ok(tar.append_data(&mut header(layer.size), path, buffered(self.files.open(&layer.path)?, layer.size))?)
    }

    fn write_head<W: Write>(&self, out: W, names: &[&str]) -> io::Result<Builder<W>> {
        let config = format!("{}.json", Digest(Sha256::digest(&self.config_bytes).into()));
        let layers = Vec::from_iter(self.layers.iter().map(Layer::file_name));
        let manifest = json!([{"Config": config, "Layers": layers, "RepoTags": names}]).to_string();
        let mut tar = Builder::new(out);
        for (path, content) in [(MANIFEST_FILE, manifest.as_bytes()), (&config, &self.config_bytes)] {
            tar.append_data(&mut header(content.len() as u64), path, content)?;
        }
        Ok(tar)
    }
}

fn distinct(layers: &[Layer]) -> impl Iterator<Item = &Layer> {
    let mut seen = BTreeSet::new();
    layers.iter().filter(move |layer| seen.insert(layer.diff_id))
}

impl Layer {
    fn file_name(&self) -> String {
        format!("{}.tar", self.diff_id)
    }
}

/// Returns the image of an OCI layout in the form of an element of `manifest.json`.
fn find_in_index(files: &Files, architecture: &str) -> Result<Value, ImageError> {
    let blob_path = |descriptor: &Value| format!("blobs/{}", text(&descriptor["digest"]).replace(':', "/"));
    let mut document = files.json(INDEX_FILE)?;
    for _ in 0..MAX_INDEX_DEPTH {
        // An attestation has the architecture `unknown`.
        let is_usable = |entry: &&Value| entry["platform"]["architecture"].as_str().is_none_or(|it| it == architecture);
        // An image is listed once for each of its tags, and also if the engine has not pulled it.
        let mut paths = BTreeSet::from_iter(items(&document["manifests"]).iter().filter(is_usable).map(blob_path));
        paths.retain(|path| files.contains(path));
        match paths.first() {
            Some(path) if paths.len() == 1 => document = files.json(path)?,
            Some(_) => return Err(ImageError::NotOneImage(paths.len())),
            None => break,
        }
        if document["config"].is_object() {
            let layers = Vec::from_iter(items(&document["layers"]).iter().map(blob_path));
            return Ok(json!({"Config": blob_path(&document["config"]), "Layers": layers}));
        }
    }
    Err(ImageError::NoPlatform(architecture.to_owned()))
}

fn header(size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
