//! Arguments of `longshore app`.

use super::ReadOptions;
use super::rollout::RolloutFlags;
use clap::{Args, Subcommand, ValueEnum};
use longshore_wire::version::VersionDetails;
use std::path::PathBuf;

/// The subcommands of `longshore app`.
#[derive(Debug, Subcommand)]
pub enum App {
    /// Create a new app from a template
    New(New),
    /// Pack an app directory into an archive
    Pack(Pack),
    /// Verify an archive and print its contents
    Inspect {
        /// Path of the archive
        file: PathBuf,
    },
    /// Upload an app to the cluster as a new version
    #[command(mut_group("rollout", |group| group.requires("upgrade")))]
    #[group(skip)]
    Deploy {
        #[command(flatten)]
        source: Deploy,
        /// After the upload, upgrade all instances of the app, one at a time
        #[arg(long)]
        upgrade: bool,
        /// Pack the app and show which tasks --upgrade would restart, without uploading anything
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waves: RolloutFlags,
    },
    /// Keep the settings for which adoptions were refused, as site directories and secrets
    Import(Import),
    /// List all apps
    List(ReadOptions),
    /// Show an app and all its versions
    Show {
        #[command(flatten)]
        app: AppName,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Remove an app that no instance uses; workers set its data aside
    Remove {
        #[command(flatten)]
        app: AppName,
        /// Delete the app's data and secrets immediately, even if the app was already removed
        #[arg(long)]
        purge: bool,
    },
}

/// The command-line arguments of `longshore app new`.
#[derive(Debug, Args)]
pub struct New {
    /// A new or empty directory; the app is named after it
    pub dir: PathBuf,
    /// Language of the app
    #[arg(long, value_enum, default_value_t = Template::Shell)]
    pub template: Template,
}

/// The template for a new app.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Template {
    /// Requires curl on the workers
    Shell,
    /// Requires python3 on the workers
    Python,
    /// Requires cargo on this machine
    Rust,
    /// Requires longshore-flow on this machine and on the workers
    Troy,
}

/// The command-line arguments of `longshore app pack`.
#[derive(Debug, Args)]
pub struct Pack {
    /// Directory that contains app.toml, compose.yaml or main.troy
    pub dir: PathBuf,
    /// Path of the archive to write [default: NAME.tar]
    // Overrides the global `-o`; see `Globals::output`.
    #[arg(id = "output", short = 'o', long = "output", value_name = "FILE")]
    pub file: Option<String>,
    /// Name of the app [default: the name in app.toml]
    #[arg(long)]
    pub name: Option<String>,
}

/// The command-line arguments of `longshore app deploy`.
#[derive(Debug, Args)]
pub struct Deploy {
    /// App directory or archive to deploy
    pub path: PathBuf,
    /// Name of the app, when deploying a directory [default: the name in app.toml]
    #[arg(long)]
    pub name: Option<String>,
    /// Text to store with a new version, beside its git commit
    #[arg(long, value_name = "TEXT", value_parser = parse_note)]
    pub note: Option<String>,
}

/// The command-line arguments of `longshore app import`.
#[derive(Debug, Args)]
pub struct Import {
    /// Directory of the app, which gets the site directories
    pub dir: PathBuf,
    /// Only the sites of the workers that match this selector
    #[arg(long = "where", value_name = "SELECTOR", value_parser = crate::args::parse_selector)]
    pub selector: Option<String>,
    /// Store this variable or mounted file as a secret, although it does not look like one
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// Write this variable or mounted file into the app, although it looks like a secret
    #[arg(long, value_name = "NAME")]
    pub plain: Vec<String>,
    /// Show what would be written, without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

/// The positional command-line argument that names an app.
#[derive(Debug, Args)]
pub struct AppName {
    /// Name of the app
    pub app: String,
}

pub(super) fn parse_note(text: &str) -> Result<String, String> {
    let note = text.trim().to_owned();
    VersionDetails { note: Some(note.clone()), ..VersionDetails::default() }.check().map(|()| note)
}
