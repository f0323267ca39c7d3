//! Commands that describe this binary: `version`, `completions` and `man`.

use crate::args::Args;
use crate::output::{self, Format};
use anyhow::Context as _;
use clap::CommandFactory as _;
use longshore_state::LEVEL;
use longshore_wire::handshake::VERSION;
use serde::Serialize;
use std::path::Path;

/// The JSON output of `longshore version`.
#[derive(Serialize)]
struct Version {
    release: &'static str,
    /// The build identifier of this binary.
    build: &'static str,
    /// The version of the wire protocol between nodes.
    protocol: u16,
    #[serde(flatten)]
    contents: Contents,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Contents {
    /// The highest cluster feature level that the roles support. Nodes of every release refuse to upgrade to a binary
    /// that prints none.
    FeatureLevel(u32),
    ClientOnly(bool),
}

/// Runs `longshore version` in a binary that has the roles.
pub fn version(format: Format) -> anyhow::Result<()> {
    print_version(Contents::FeatureLevel(LEVEL), &format!("feature level {LEVEL}"), format)
}

/// Runs `longshore version` in the client.
pub(crate) fn client_version(format: Format) -> anyhow::Result<()> {
    print_version(Contents::ClientOnly(true), "client only", format)
}

fn print_version(contents: Contents, description: &str, format: Format) -> anyhow::Result<()> {
    let release = env!("CARGO_PKG_VERSION");
    let build = env!("LONGSHORE_BUILD");
    match format {
        // During an upgrade, nodes parse this output to inspect the new binary.
        Format::Json => output::json(&Version { release, build, protocol: VERSION, contents }),
        _ => output::line(&format!("longshore {release} (protocol {VERSION}), build {build}, {description}")),
    }
}

/// Runs `longshore completions`: prints the completion script for `shell`.
pub(crate) fn completions(shell: clap_complete::Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "longshore", &mut script);
    output::raw(&script)
}

/// Runs `longshore man`: writes the man pages of all commands to `dir`.
pub(crate) fn man(dir: &Path) -> anyhow::Result<()> {
    let mut root = Args::command().disable_help_subcommand(true);
    root.build();
    let result = std::fs::create_dir_all(dir).and_then(|()| write_pages(&root, dir));
    result.with_context(|| format!("cannot write to {}", dir.display()))
}

/// Writes the man pages of a command and all its visible subcommands to `dir`.
fn write_pages(command: &clap::Command, dir: &Path) -> std::io::Result<()> {
    // By default, the footer would show only the last word of the command.
    let page = clap_mangen::Man::new(command.clone()).source(concat!("Longshore ", env!("CARGO_PKG_VERSION")));
    page.generate_to(dir)?;
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_pages(subcommand, dir)?;
    }
    Ok(())
}
