//! Arguments of `longshore map`.

use clap::Args;
use std::path::PathBuf;

/// `longshore map`
#[derive(Debug, Args)]
#[command(
    override_usage = "longshore map [OPTIONS] APP[/NAME] --out DIR FILE...\n       longshore map [OPTIONS] APP[/NAME] --lines"
)]
#[command(group = clap::ArgGroup::new("input").args(["out", "lines"]).required(true))]
#[command(
    after_help = "The exit code is 1 if a job has failed. A job has no time limit, unless the app or --timeout sets one.

Examples:
  longshore map thumbnail --out small photos/*.jpg
  seq 1000 | longshore map calc/square --lines"
)]
pub struct Map {
    /// Name of the app, and of the request if it is not `main`
    #[arg(value_name = "APP[/NAME]")]
    pub request: String,
    /// Files to send, one in each request
    #[arg(value_name = "FILE", conflicts_with = "lines", required_unless_present = "lines")]
    pub files: Vec<PathBuf>,
    /// Save each reply in this directory, under its file's name. A file that already has a result is skipped
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Send each line of standard input, and print the replies in that order
    #[arg(long)]
    pub lines: bool,
    /// Use only the workers that match this selector, for example `gpu`
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
    /// How often to repeat a job that has failed, or whose worker or control node was lost. It may then run twice
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub retries: u32,
}
