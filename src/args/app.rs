//! Arguments of `longshore app`.

use super::Reading;
use super::flow::Waves;
use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;

/// `longshore app`
#[derive(Debug, Subcommand)]
pub(crate) enum App {
    /// Write a working app to start from
    New(New),
    /// Pack an app's directory into an archive
    Pack(Pack),
    /// Check an archive and print its content
    Inspect {
        /// The archive
        file: PathBuf,
    },
    /// Upload an app to the cluster, as a new version
    #[command(mut_group("Waves", |waves| waves.requires("upgrade")))]
    #[group(skip)]
    Deploy {
        #[command(flatten)]
        source: Deploy,
        /// Then upgrade all instances of the app, one after the other
        #[arg(long)]
        upgrade: bool,
        #[command(flatten)]
        waves: Waves,
    },
    /// List all apps
    List(Reading),
    /// Show an app with all its versions
    Show {
        #[command(flatten)]
        app: AppName,
        #[command(flatten)]
        reading: Reading,
    },
    /// Remove an app that no instance uses; workers set its data aside for 7 days
    Remove {
        #[command(flatten)]
        app: AppName,
        /// Delete its data at once, also if the app was removed before
        #[arg(long)]
        purge: bool,
    },
}

/// `longshore app new`
#[derive(Debug, Args)]
pub(crate) struct New {
    /// A new or empty directory; the app is named after it
    pub(crate) dir: PathBuf,
    /// The app's language
    #[arg(long, value_enum, default_value_t = Template::Shell)]
    pub(crate) template: Template,
}

/// What a new app is made from.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Template {
    /// Needs curl on the workers
    Shell,
    /// Needs python3 on the workers
    Python,
    /// Needs cargo on this machine
    Rust,
    /// Needs longshore-flow on this machine and on the workers
    Troy,
}

/// `longshore app pack`
#[derive(Debug, Args)]
pub(crate) struct Pack {
    /// The directory with the app.toml or main.troy
    pub(crate) dir: PathBuf,
    /// The archive to write [default: NAME.tar]
    // Hides the global `-o`; see there.
    #[arg(id = "output", short = 'o', long = "output", value_name = "FILE")]
    pub(crate) file: Option<String>,
    /// Name of the app [default: the name in app.toml]
    #[arg(long)]
    pub(crate) name: Option<String>,
}

/// `longshore app deploy`
#[derive(Debug, Args)]
pub(crate) struct Deploy {
    /// An app's directory, or an archive
    pub(crate) path: PathBuf,
    /// Name of the app [default: the name in app.toml]; only for a directory
    #[arg(long)]
    pub(crate) name: Option<String>,
}

/// Which app.
#[derive(Debug, Args)]
pub(crate) struct AppName {
    /// Name of the app
    pub(crate) app: String,
}
