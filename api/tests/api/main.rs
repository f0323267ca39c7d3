//! The client against a scripted server, and the generated documents.
#![allow(clippy::unwrap_used)]

mod client;
mod documents;
