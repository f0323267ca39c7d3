//! Fuzzes the reader of certificates, which `doctor` runs before the server is authenticated. It includes its source.

#[path = "../../../transport/src/tls/certificate.rs"]
mod reader;

/// No input panics.
pub(crate) fn run(data: &[u8]) {
    let _ = reader::not_after(data);
    let _ = reader::is_ca(data);
}
