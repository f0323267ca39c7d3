//! Unifies dependency features across the workspace; contains no code.
//!
//! Cargo compiles a dependency, and every crate that depends on it, once per feature set. The features in this crate's
//! `Cargo.toml` make `cargo run` use the same sets as `cargo test --workspace`. `tests/house` reports any difference.
