//! No code. Cargo compiles a dependency, and all crates above it, once for each set of features. With the features in this
//! crate's `Cargo.toml`, `cargo run` uses the same sets as `cargo test --workspace`. `tests/house` names those that differ.
