//! Parses a flow's `serves` and `uses` tables.

use super::{AppToml, Source, suggestion};
use crate::{ArchiveError, service};
use longshore_wire::service::{Reach, ServedPort, Upstream, split_name};
use serde::Deserialize;
use std::collections::BTreeMap;
use toml::{Spanned, Value};

/// Advice that is appended to the error about a missing `reach`.
const REACH_HINT: &str = "set reach = \"machine\", \"site\" or \"cluster\" to say how far away a provider may be";

/// A `serves.NAME` table, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { port = 5432 }")]
pub(super) struct RawServedPort {
    port: Option<Value>,
    /// If absent, only the app itself may connect.
    allow: Option<Vec<String>>,
}

/// A `uses.NAME` table, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { service = \"shop/sql\", reach = \"site\" }")]
pub(super) struct RawUpstream {
    service: Option<String>,
    reach: Option<Reach>,
    instance: Option<String>,
}

/// Stands for the app's own name in `allow` until that name is known. It is not a valid name.
const OWN_APP: &str = "";

impl Source<'_> {
    /// Validates a flow's `serves` table.
    pub(super) fn serves(
        &self,
        raw: BTreeMap<Spanned<String>, RawServedPort>,
    ) -> Result<BTreeMap<String, ServedPort>, ArchiveError> {
        let mut serves = BTreeMap::new();
        for (name, RawServedPort { port, allow }) in raw {
            let invalid = |reason: &str| self.error_at(name.span().start, reason);
            let port = match port {
                Some(Value::Integer(number)) => number.to_string(),
                Some(Value::String(text)) => text,
                Some(_) => return Err(invalid("the port must be a number, or a template in quotes")),
                None => return Err(invalid("port is missing; for example, use port = 5432")),
            };
            let has_default_rights = allow.is_none();
            let mut served = ServedPort { port, allow: allow.into_iter().flatten().collect() };
            service::check_served_port(name.get_ref(), &served).map_err(|error| invalid(&error.to_string()))?;
            if has_default_rights {
                served.allow.insert(OWN_APP.to_owned());
            }
            serves.insert(name.into_inner(), served);
        }
        Ok(serves)
    }

    /// Validates a flow's `uses` table.
    pub(super) fn uses(
        &self,
        raw: BTreeMap<Spanned<String>, RawUpstream>,
    ) -> Result<BTreeMap<String, Upstream>, ArchiveError> {
        let mut uses = BTreeMap::new();
        for (name, RawUpstream { service, reach, instance }) in raw {
            let invalid = |reason: &str| self.error_at(name.span().start, reason);
            let service =
                service.ok_or_else(|| invalid("service is missing; for example, use service = \"shop/sql\""))?;
            let reach = reach.ok_or_else(|| invalid(&format!("reach is missing; {REACH_HINT}")))?;
            let upstream = Upstream { service, reach, instance };
            service::check_upstream(name.get_ref(), &upstream).map_err(|error| invalid(&error.to_string()))?;
            uses.insert(name.into_inner(), upstream);
        }
        Ok(uses)
    }
}

impl AppToml {
    /// Fills in the default of `allow`, and checks the uses of the app's own services, which only packing can do early.
    pub(crate) fn resolve_services(&mut self, app: &str) -> Result<(), ArchiveError> {
        for (name, flow) in &mut self.flows {
            for served in flow.settings.serves.values_mut() {
                if served.allow.remove(OWN_APP) {
                    served.allow.insert(app.to_owned());
                }
            }
            service::check_ports_differ(&flow.settings.serves)
                .map_err(|reason| self.file.error_in_flow(name, "serves", reason))?;
        }
        for (name, flow) in &self.flows {
            service::check_variables_differ(&flow.settings.uses)
                .map_err(|reason| self.file.error_in_flow(name, "uses", reason))?;
            for upstream in flow.settings.uses.values() {
                self.check_own_service(app, name, upstream)?;
            }
        }
        Ok(())
    }

    /// If this `upstream` of `flow` is a service of this app, checks that a flow serves it and allows the app.
    fn check_own_service(&self, app: &str, flow: &str, upstream: &Upstream) -> Result<(), ArchiveError> {
        let reject = |reason| Err(self.file.error_in_flow(flow, "uses", reason));
        let service = &upstream.service;
        let Some((_, name)) = split_name(service).filter(|(provider, _)| *provider == app) else { return Ok(()) };
        let all_served = || self.flows.values().flat_map(|flow| &flow.settings.serves);
        let matching: Vec<_> = all_served().filter(|(served, _)| *served == name).map(|(_, port)| port).collect();
        if matching.is_empty() {
            let known: Vec<&str> = all_served().map(|(served, _)| served.as_str()).collect();
            let advice = if known.is_empty() { "declare it in `serves`".to_owned() } else { suggestion(name, &known) };
            return reject(format!("no flow of this app serves '{service}'; {advice}"));
        }
        if !matching.iter().any(|port| port.allow.contains(app)) {
            return reject(format!("'{service}' does not allow its own app; add \"{app}\" to its `allow`"));
        }
        Ok(())
    }
}
