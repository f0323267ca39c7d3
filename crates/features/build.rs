//! Cargo ignores the build dependencies of a crate without this file.

fn main() {}
