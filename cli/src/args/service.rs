//! Arguments of `longshore service`.

use super::ReadOptions;
use clap::Subcommand;
use longshore_wire::service::split_name;
use std::fmt;

/// The subcommands of `longshore service`.
#[derive(Debug, Subcommand)]
pub enum Service {
    /// List services with their providers, users and paths
    List {
        /// Count only the tasks on workers that match this selector
        #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
        selector: Option<String>,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Show a service's providers and users, and why connections fail
    Show {
        /// Name of the service
        #[arg(value_name = "APP/NAME", value_parser = parse_service_name)]
        service: ServiceName,
        /// Show only the tasks on workers that match this selector
        #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
        selector: Option<String>,
        /// List at most N providers and N users, those with a problem first [default: 50]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        limit: Option<u32>,
        #[command(flatten)]
        read_options: ReadOptions,
    },
}

/// The full name of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceName {
    pub app: String,
    /// The `NAME` of the app's `serves.NAME`.
    pub name: String,
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.app, self.name)
    }
}

/// Parses `APP/NAME`.
pub(super) fn parse_service_name(text: &str) -> Result<ServiceName, &'static str> {
    match split_name(text) {
        Some((app, name)) if !app.is_empty() && !name.is_empty() && !name.contains('/') => {
            Ok(ServiceName { app: app.to_owned(), name: name.to_owned() })
        }
        _ => Err("expected APP/NAME, such as shop/sql; see `longshore service list`"),
    }
}
