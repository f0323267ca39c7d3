//! Compresses the OpenAPI document, which would otherwise take half a megabyte of the binary.

use flate2::Compression;
use flate2::read::DeflateEncoder;
use std::fs::File;
use std::io;
use std::path::PathBuf;

const DOCUMENT: &str = "../../docs/openapi.json";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={DOCUMENT}");
    let dir = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let mut compressed = DeflateEncoder::new(File::open(DOCUMENT)?, Compression::default());
    io::copy(&mut compressed, &mut File::create(dir.join("openapi.deflate"))?)?;
    Ok(())
}
