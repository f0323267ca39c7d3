//! An empty build script. Without one, Cargo ignores the crate's build dependencies.

fn main() {}
