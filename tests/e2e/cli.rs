//! The command line, `longshore dev`, and the README.

mod conventions;
mod dev;
mod readme;
