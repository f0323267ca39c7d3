//! Unifies dependency features across the workspace; contains no code.
//!
//! Cargo compiles a dependency, and every crate that depends on it, once per feature set. This crate's `Cargo.toml`
//! gives the same sets to both binaries and to `cargo test --workspace`. `tests/house` reports any difference.
