//! Validates the services of a flow, in `app.toml` and in a manifest.

use crate::settings_error::SettingsError;
use longshore_wire::app::{check_name, is_template};
use longshore_wire::service::{MAX_SERVICES_PER_FLOW, ServedPort, Upstream, split_name};
use longshore_wire::settings::TaskSettings;
use std::collections::BTreeMap;

/// Maximum number of apps in one `allow`, which bounds the size of commands and of workers' directories.
const MAX_ALLOWED_APPS: usize = 256;
/// Maximum length of a port's template.
const MAX_PORT_TEMPLATE_BYTES: usize = 1024;

/// Validates the `serves` and `uses` of a manifest's flow.
pub(crate) fn check(TaskSettings { serves, uses, .. }: &TaskSettings) -> Result<(), SettingsError> {
    if serves.len().max(uses.len()) > MAX_SERVICES_PER_FLOW {
        return Err(SettingsError::TooManyServices(MAX_SERVICES_PER_FLOW));
    }
    for (name, served) in serves {
        check_served_port(name, served)?;
    }
    for (name, upstream) in uses {
        check_upstream(name, upstream)?;
    }
    check_variables_differ(uses)?;
    check_ports_differ(serves)
}

/// Checks that each entry of `uses` gets its own `LONGSHORE_SERVICE_` variable.
pub(crate) fn check_variables_differ(uses: &BTreeMap<String, Upstream>) -> Result<(), SettingsError> {
    let mut by_variable = BTreeMap::new();
    for name in uses.keys() {
        if let Some(other) = by_variable.insert(name.replace(['-', '.'], "_"), name) {
            return Err(SettingsError::SameVariable(other.clone(), name.clone()));
        }
    }
    Ok(())
}

/// Validates one entry of `serves`.
pub(crate) fn check_served_port(name: &str, served: &ServedPort) -> Result<(), SettingsError> {
    check_name("service", name).map_err(SettingsError::Name)?;
    if served.port.len() > MAX_PORT_TEMPLATE_BYTES {
        return Err(SettingsError::PortTemplateTooLong(MAX_PORT_TEMPLATE_BYTES));
    }
    if !is_template(&served.port) {
        parse_port(&served.port)?;
    }
    if served.allow.len() > MAX_ALLOWED_APPS {
        return Err(SettingsError::TooManyAllowedApps(MAX_ALLOWED_APPS));
    }
    served.allow.iter().try_for_each(|app| check_name("in `allow`, the app", app)).map_err(SettingsError::Name)
}

/// Validates one entry of `uses`.
pub(crate) fn check_upstream(name: &str, upstream: &Upstream) -> Result<(), SettingsError> {
    check_name("in `uses`, the key", name).map_err(SettingsError::Name)?;
    let (app, service) = split_name(&upstream.service).ok_or(SettingsError::UnqualifiedService)?;
    check_name("app", app).map_err(SettingsError::Name)?;
    check_name("service", service).map_err(SettingsError::Name)?;
    upstream.instance.iter().try_for_each(|instance| check_name("instance", instance)).map_err(SettingsError::Name)
}

/// Rejects two services on one port: an app that may use only one of them would reach both.
pub(crate) fn check_ports_differ(serves: &BTreeMap<String, ServedPort>) -> Result<(), SettingsError> {
    let mut by_port = BTreeMap::new();
    for (name, served) in serves {
        if let Some(other) = by_port.insert(served.port.trim(), name) {
            return Err(SettingsError::SamePort(other.clone(), name.clone()));
        }
    }
    Ok(())
}

/// Parses a port as written or as rendered.
pub(crate) fn parse_port(text: &str) -> Result<u16, SettingsError> {
    match text.trim().parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(SettingsError::InvalidPort(longshore_wire::shorten(text.to_owned(), 40))),
    }
}
