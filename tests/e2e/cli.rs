//! The command line, `longshore dev`, and the guides.

mod contexts;
mod conventions;
mod cut_off;
mod dev;
mod guides;
mod man;
