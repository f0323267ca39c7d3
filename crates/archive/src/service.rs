//! Validates the services of a flow, in `app.toml` and in a manifest.

use longshore_wire::app::{check_name, is_template};
use longshore_wire::service::{MAX_SERVICES_PER_FLOW, ServedPort, Upstream, split_name};
use longshore_wire::settings::TaskSettings;
use std::collections::BTreeMap;

/// Maximum number of apps in one `allow`, which bounds the size of commands and of workers' directories.
const MAX_ALLOWED_APPS: usize = 256;
/// Maximum length of a port's template.
const MAX_PORT_TEMPLATE_BYTES: usize = 1024;

/// Validates the `serves` and `uses` of a manifest's flow.
pub(crate) fn check(TaskSettings { serves, uses, .. }: &TaskSettings) -> Result<(), String> {
    if serves.len().max(uses.len()) > MAX_SERVICES_PER_FLOW {
        return Err(format!(
            "a flow can have at most {MAX_SERVICES_PER_FLOW} entries in `serves`, and as many in `uses`"
        ));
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
pub(crate) fn check_variables_differ(uses: &BTreeMap<String, Upstream>) -> Result<(), String> {
    let mut by_variable = BTreeMap::new();
    for name in uses.keys() {
        if let Some(other) = by_variable.insert(name.replace(['-', '.'], "_"), name) {
            return Err(format!("the services '{other}' and '{name}' would set the same variable; rename one of them"));
        }
    }
    Ok(())
}

/// Validates one entry of `serves`.
pub(crate) fn check_served_port(name: &str, served: &ServedPort) -> Result<(), String> {
    check_name("service", name)?;
    if served.port.len() > MAX_PORT_TEMPLATE_BYTES {
        return Err(format!("the port's template is longer than {MAX_PORT_TEMPLATE_BYTES} bytes"));
    }
    if !is_template(&served.port) {
        parse_port(&served.port)?;
    }
    if served.allow.len() > MAX_ALLOWED_APPS {
        return Err(format!("`allow` can name at most {MAX_ALLOWED_APPS} apps"));
    }
    served.allow.iter().try_for_each(|app| check_name("in `allow`, the app", app))
}

/// Validates one entry of `uses`.
pub(crate) fn check_upstream(name: &str, upstream: &Upstream) -> Result<(), String> {
    check_name("in `uses`, the key", name)?;
    let Some((app, service)) = split_name(&upstream.service) else {
        return Err("a service is named APP/NAME, such as \"shop/sql\" for `serves.sql` of the app shop".to_owned());
    };
    check_name("app", app)?;
    check_name("service", service)?;
    upstream.instance.iter().try_for_each(|instance| check_name("instance", instance))
}

/// Rejects two services on one port: an app that may use only one of them would reach both.
pub(crate) fn check_ports_differ(serves: &BTreeMap<String, ServedPort>) -> Result<(), String> {
    let mut by_port = BTreeMap::new();
    for (name, served) in serves {
        if let Some(other) = by_port.insert(served.port.trim(), name) {
            return Err(format!("the services '{other}' and '{name}' have the same port; declare it once"));
        }
    }
    Ok(())
}

/// Parses a port as written or as rendered.
pub(crate) fn parse_port(text: &str) -> Result<u16, String> {
    match text.trim().parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(format!("{:?} is not a port from 1 to 65535", longshore_wire::shorten(text.to_owned(), 40))),
    }
}
