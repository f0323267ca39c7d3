//! Writes an image without the layers that an engine has already.
//!
//! The classic image store reads `manifest.json`, and opens only the layers that it lacks. The containerd image store
//! reads the OCI layout, and looks up the other blobs by their digests.

use super::{INDEX_FILE, ImageError, MANIFEST_FILE, SavedImage, distinct, header};
use longshore_wire::Digest;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::io::{Read as _, Write};
use tar::{Builder, Header};

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

impl SavedImage {
    /// Whether every layer starts like a tar, so that its digest is its `diff_id`.
    pub fn is_uncompressed(&self) -> bool {
        self.layers.iter().all(|layer| {
            let mut header = Header::new_old();
            self.files.open(&layer.path).is_ok_and(|mut file| file.read_exact(header.as_mut_bytes()).is_ok())
                && (header.as_ustar().is_some() || header.as_gnu().is_some() || header.as_bytes() == &[0; 512])
        })
    }

    /// Writes an [uncompressed](Self::is_uncompressed) image under `name`, without its first `present` layers.
    ///
    /// # Errors
    /// Fails if reading or writing does.
    pub fn write_partial(&self, out: impl Write, name: &str, present: usize) -> Result<(), ImageError> {
        let config = Digest(Sha256::digest(&self.config_bytes).into());
        let layers =
            self.layers.iter().map(|it| descriptor("application/vnd.oci.image.layer.v1.tar", it.diff_id, it.size));
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": descriptor("application/vnd.oci.image.config.v1+json", config, self.config_bytes.len() as u64),
            "layers": Vec::from_iter(layers),
        })
        .to_string();
        let digest = Digest(Sha256::digest(&manifest).into());
        let mut named = descriptor(MANIFEST_TYPE, digest, manifest.len() as u64);
        named["annotations"] = json!({"io.containerd.image.name": name});
        let paths = Vec::from_iter(self.layers.iter().map(|layer| blob_path(layer.diff_id)));
        let documents = [
            (MANIFEST_FILE, json!([{"Config": blob_path(config), "Layers": paths, "RepoTags": [name]}]).to_string()),
            (INDEX_FILE, json!({"schemaVersion": 2, "manifests": [named]}).to_string()),
            ("oci-layout", json!({"imageLayoutVersion": "1.0.0"}).to_string()),
            (&blob_path(digest), manifest),
        ];
        let mut tar = Builder::new(out);
        for (path, content) in documents {
            tar.append_data(&mut header(content.len() as u64), path, content.as_bytes())?;
        }
        tar.append_data(&mut header(self.config_bytes.len() as u64), blob_path(config), &*self.config_bytes)?;
        for layer in distinct(&self.layers[present..]) {
            self.append_as_saved(&mut tar, &blob_path(layer.diff_id), layer)?;
        }
        Ok(tar.into_inner()?.flush()?)
    }
}

fn descriptor(media_type: &str, digest: Digest, size: u64) -> Value {
    json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": size})
}

fn blob_path(digest: Digest) -> String {
    format!("blobs/sha256/{digest}")
}
