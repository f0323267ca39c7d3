//! The dashboard and the chat example: their requests over HTTP, and their pages in Chromium.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod admission;
mod changes;
mod chat_page;
mod controls;
mod delivery;
#[path = "../harness/lib.rs"]
mod harness;
mod login;
mod logs;
mod operate;
mod proxy;
mod queries;
mod quorum;
mod refusals;
mod sessions;
mod sites;
mod stores;
mod views;
