//! The client's binary. Without a test here, `cargo test --workspace` would not build it for the end-to-end tests.
#![allow(clippy::unwrap_used)]

use std::process::Command;

#[test]
fn version_says_that_this_is_the_client() {
    let output = Command::new(env!("CARGO_BIN_EXE_longshore-cli")).arg("version").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with(concat!("longshore ", env!("CARGO_PKG_VERSION"))), "{text}");
    assert!(text.ends_with(", client only\n"), "{text}");
}
