//! The normal form of the files that different engines save.

use super::*;
use std::io::Cursor;

const LAYER: &[u8] = &[7; 30_000];

fn config(architecture: &str) -> Vec<u8> {
    let diff_id = format!("sha256:{}", Digest(Sha256::digest(LAYER).into()));
    format!(r#"{{"architecture":"{architecture}","rootfs":{{"diff_ids":["{diff_id}","{diff_id}"]}}}}"#).into()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn tar(files: &[(&str, Vec<u8>)]) -> File {
    let mut tar = Builder::new(tempfile::tempfile().unwrap());
    let mut link = header(0);
    link.set_entry_type(tar::EntryType::Symlink);
    tar.append_link(&mut link, "2/layer.tar", "../1/layer.tar").unwrap();
    for (path, content) in files {
        let mut header = header(content.len() as u64);
        header.set_mtime(files.len() as u64);
        tar.append_data(&mut header, path, &content[..]).unwrap();
    }
    tar.into_inner().unwrap()
}

fn classic(architecture: &str, layer: Vec<u8>) -> Vec<(&'static str, Vec<u8>)> {
    let manifest = json!([{"Config": "c.json", "Layers": ["1/layer.tar", "2/layer.tar"], "RepoTags": ["web:1"]}]);
    vec![(MANIFEST_FILE, manifest.to_string().into()), ("c.json", config(architecture)), ("1/layer.tar", layer)]
}

fn oci() -> Vec<(&'static str, Vec<u8>)> {
    let entry = |digest: &str, cpu: &str| json!({"digest": digest, "platform": {"architecture": cpu}});
    let documents = [
        (INDEX_FILE, json!({"manifests": [{"digest": "sha256:1"}, {"digest": "sha256:1"}]})),
        ("blobs/sha256/1", json!({"manifests": [entry("sha256:3", "unknown"), entry("sha256:2", "arm64")]})),
        ("blobs/sha256/2", json!({"config": {"digest": "sha256:3"}, "layers": vec![json!({"digest": "sha256:4"}); 2]})),
    ];
    let blobs = [("blobs/sha256/3", config("arm64")), ("blobs/sha256/4", zstd::encode_all(LAYER, 1).unwrap())];
    documents.map(|(path, json)| (path, json.to_string().into())).into_iter().chain(blobs).collect()
}

pub(crate) fn compressed_image(architecture: &str) -> SavedImage {
    SavedImage::open(tar(&classic(architecture, gzip(LAYER))), architecture).unwrap()
}

fn normalize(file: File) -> Result<Vec<u8>, ImageError> {
    let mut out = Cursor::new(Vec::new());
    SavedImage::open(file, "arm64")?.write_normal(&mut out, &mut drop)?;
    Ok(out.into_inner())
}

#[test]
fn every_form_of_an_image_gives_the_same_bytes() {
    let normal = normalize(tar(&classic("arm64", LAYER.into()))).unwrap();
    assert_eq!(
        Digest(Sha256::digest(&normal).into()).to_string(),
        "e66dfae5a23076d94a395f590b776ee0fae33beec6482103a2d851410664b47c"
    );
    let mut again = tempfile::tempfile().unwrap();
    again.write_all(&normal).unwrap();
    let beside_own_platform = [classic("amd64", LAYER.into()), oci()].concat();
    for file in [tar(&classic("arm64", gzip(LAYER))), tar(&oci()), tar(&beside_own_platform), again] {
        assert!(normalize(file).unwrap() == normal);
    }
}

#[test]
fn a_damaged_incomplete_or_foreign_image_is_refused() {
    for layer in [vec![8; 100], gzip(&[8; 100]), gzip(LAYER)[..40].to_vec()] {
        assert!(matches!(normalize(tar(&classic("arm64", layer))), Err(ImageError::DamagedLayer(_))));
    }
    assert_eq!(normalize(tar(&oci()[..4])).unwrap_err().to_string(), "the image file lacks blobs/sha256/4");
    assert!(matches!(SavedImage::open(tar(&oci()), "amd64"), Err(ImageError::NoPlatform(_))));
    let cut = tar(&classic("arm64", LAYER.into()));
    cut.set_len(20_000).unwrap();
    assert!(matches!(normalize(cut), Err(ImageError::NotTar)));
}

#[test]
fn each_tiny_file_needs_a_block_when_it_is_unpacked() {
    let mut layer = Builder::new(Vec::new());
    for name in 0..100 {
        layer.append_data(&mut header(1), name.to_string(), &b"x"[..]).unwrap();
    }
    let saved = SavedImage::open(tar(&classic("arm64", gzip(&layer.into_inner().unwrap()))), "arm64").unwrap();
    assert_eq!(saved.unpacked_size(&saved.layers[0]), 100 * 4096);
}

#[test]
fn a_partial_image_lacks_only_the_layers_that_the_engine_has_at_their_place() {
    let saved = SavedImage::open(tar(&classic("arm64", LAYER.into())), "arm64").unwrap();
    let reopen = |present| {
        let file = tempfile::tempfile().unwrap();
        saved.write_partial(&file, "web:2", present).unwrap();
        normalize(file)
    };
    // The second layer equals the first.
    assert!(reopen(1).unwrap() == normalize(tar(&classic("arm64", LAYER.into()))).unwrap());
    assert!(matches!(reopen(2), Err(ImageError::Incomplete(_))));
}
