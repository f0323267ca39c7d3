//! Tests of the client against a scripted server, and of the generated documents.
#![allow(clippy::unwrap_used)]

mod client;
mod documents;
