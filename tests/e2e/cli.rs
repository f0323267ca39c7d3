//! The command line, `longshore dev`, and the guides.

mod client;
mod contexts;
mod conventions;
mod dev;
mod guides;
mod man;
mod truncated_response;
