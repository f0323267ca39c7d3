//! The command line, `longshore dev`, and the README.

mod contexts;
mod conventions;
mod cut_off;
mod dev;
mod readme;
