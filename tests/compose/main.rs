//! The runtimes `compose` and `docker`, each test with a private engine.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod adoption;
mod alerts;
mod availability;
mod benchmark;
mod data_from;
mod docker;
#[path = "../harness/lib.rs"]
mod harness;
mod images;
mod on_site;
mod oracle;
mod postgres;
mod projects;
mod restarts;
mod sites;
mod versions;

fn is_podman() -> bool {
    std::env::var("LONGSHORE_TEST_ENGINE").is_ok_and(|it| it != "installed")
}
