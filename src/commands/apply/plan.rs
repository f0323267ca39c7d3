//! Compares an apply file with the cluster, and builds the requests that reconcile them. Planning changes nothing.

use super::apps::{Apps, ResolvedFlow};
use super::file::{ApplyFile, Flow};
use crate::args::apply::Apply;
use crate::commands::flow::rollout::{self, has_failed};
use crate::error::{CliError, Exit};
use crate::output;
use longshore_api::Client;
use longshore_api::apps::DataPolicy;
use longshore_api::instances::{self, Instance, InstanceState, Placement, Specification, StartFlow, UpdateInstance};
use longshore_api::secrets;
use longshore_api::topics::{self, NewTopic, TopicSummary};
use longshore_control::PlacementSpec;
use longshore_wire::lease::LeaseLength;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The changes that `apply` will make to the cluster.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) report: Report,
    pub(super) warnings: Vec<String>,
    /// The indexes of the archives to deploy.
    pub(super) deploy: Vec<usize>,
    pub(super) topics: Vec<TopicStep>,
    /// The names of the instances to stop, because they are no longer in the file.
    pub(super) prune: Vec<String>,
    pub(super) flows: Vec<FlowStep>,
}

/// A planned change to a topic. The first field is the topic name.
pub(super) enum TopicStep {
    Create(String, NewTopic),
    /// Changes the retention of a topic: the topic name and the new retention.
    SetRetention(String, String),
}

/// The action for one instance. A request without a version gets the newest version of its archive.
pub(super) enum FlowStep {
    Unchanged(Box<Instance>),
    /// Starts a new instance of `flow` from the archive with the index `archive`.
    Start {
        archive: usize,
        flow: String,
        request: StartFlow,
    },
    /// Updates the instance `name`, whose app is the archive with the index `archive`.
    Update {
        archive: usize,
        name: String,
        request: UpdateInstance,
    },
}

/// The plan as it is printed.
#[derive(Default, Serialize)]
pub(super) struct Report {
    name: Option<String>,
    dry_run: bool,
    changes: Vec<Change>,
    /// The number of instances and topics that already match the file.
    unchanged: usize,
}

/// One printed entry of the plan: an `action`, such as `start`, on a resource of some `kind`, such as `instance`.
#[derive(Serialize)]
struct Change {
    action: &'static str,
    kind: &'static str,
    name: String,
    fields: Vec<FieldChange>,
}

/// A changed field. `null` means that the value is unset.
#[derive(Serialize)]
struct FieldChange {
    field: String,
    from: Value,
    to: Value,
}

/// One flow of the apply file, with everything that is needed to plan it.
struct FlowEntry<'a> {
    file: &'a ApplyFile,
    apps: &'a Apps,
    name: &'a String,
    flow: &'a Flow,
    resolved: &'a ResolvedFlow,
}

impl Plan {
    /// Compares the apply file with the cluster's state, and returns the changes needed to match the file.
    pub(super) async fn build(client: &Client, file: &ApplyFile, apps: &Apps, args: &Apply) -> anyhow::Result<Self> {
        let report = Report { name: file.name.clone(), dry_run: args.dry_run, ..Report::default() };
        let mut plan = Self { report, ..Self::default() };
        let topics = client.call(topics::LIST, []).await?;
        let instances = client.call(instances::LIST, []).await?;
        let live = instances.into_iter().filter(|instance| instance.wanted != InstanceState::Stopped);
        let mut live: BTreeMap<String, Instance> = live.map(|instance| (instance.instance.clone(), instance)).collect();
        for (index, archive) in apps.archives.iter().enumerate().filter(|(_, archive)| archive.versions.is_empty()) {
            plan.deploy.push(index);
            plan.record_change(
                "deploy",
                "app",
                &archive.manifest.name,
                vec![field_change("sha256", Value::Null, &archive.sha256)],
            );
        }
        plan.compare_topics(file, &topics)?;
        plan.check_secrets(client, apps).await?;
        for ((name, flow), resolved) in file.flows.iter().zip(apps.resolved.values()) {
            let entry = FlowEntry { file, apps, name, flow, resolved };
            plan.check_topics(&entry, &topics)?;
            match live.remove(name) {
                Some(instance) => plan.plan_update(client, &entry, instance, args).await?,
                None => plan.plan_start(&entry)?,
            }
        }
        let owned = live.into_values().filter(|instance| instance.owner.is_some() && instance.owner == file.name);
        for name in owned.map(|instance| instance.instance) {
            if args.prune {
                plan.record_change("stop", "instance", &name, Vec::new());
                plan.prune.push(name);
            } else {
                plan.warnings.push(format!("the instance '{name}' is no longer in the file; --prune stops it"));
            }
        }
        Ok(plan)
    }

    fn record_change(&mut self, action: &'static str, kind: &'static str, name: &str, fields: Vec<FieldChange>) {
        self.report.changes.push(Change { action, kind, name: name.to_owned(), fields });
    }

    /// Plans the creation of missing topics and any retention changes. Fails if a partition count differs.
    fn compare_topics(&mut self, file: &ApplyFile, existing: &[TopicSummary]) -> Result<(), CliError> {
        for (name, topic) in &file.topics {
            let partitions = topic.partitions.as_ref();
            let keep = topic.keep.clone();
            let Some(current) = existing.iter().find(|summary| summary.name == *name) else {
                let new = NewTopic { partitions: partitions.map(|count| *count.get_ref()), keep };
                let fields = [
                    field_change("partitions", Value::Null, new.partitions),
                    field_change("keep", Value::Null, &new.keep),
                ];
                self.record_change("create", "topic", name, changed_fields(fields));
                self.topics.push(TopicStep::Create(name.clone(), new));
                continue;
            };
            if let Some(count) = partitions.filter(|count| *count.get_ref() != current.partitions) {
                let message = format!(
                    "the topic has {} partitions, and the partition count cannot be changed",
                    current.partitions
                );
                return Err(conflict_error(file, count.span().start, &message));
            }
            match keep.filter(|keep| *keep != current.keep) {
                Some(keep) => {
                    self.record_change("update", "topic", name, vec![field_change("keep", &current.keep, &keep)]);
                    self.warnings.push(format!(
                        "changing the retention of topic '{name}' from {} to {keep} may permanently drop records; it has {} records",
                        current.keep, current.records
                    ));
                    self.topics.push(TopicStep::SetRetention(name.clone(), keep));
                }
                None => self.report.unchanged += 1,
            }
        }
        Ok(())
    }

    /// Warns about declared topics that will not exist. Fails if the flow is partitioned by such a topic.
    fn check_topics(&mut self, entry: &FlowEntry, existing: &[TopicSummary]) -> Result<(), CliError> {
        let FlowEntry { file, name, flow, resolved, .. } = *entry;
        let is_missing = |topic: &&String| {
            !file.topics.contains_key(*topic) && existing.iter().all(|summary| summary.name != **topic)
        };
        for topic in resolved.declared.topics.iter().filter(is_missing) {
            let message = format!("the topic '{topic}' does not exist; add [topics.{topic}]");
            if flow.topic() == Some(topic) {
                return Err(file.error_at(flow.on.span().start, &message));
            }
            self.warnings.push(format!("{name}: {message}"));
        }
        Ok(())
    }

    /// Warns about declared secrets without a value. This is not an error: per-site values may be stored later.
    async fn check_secrets(&mut self, client: &Client, apps: &Apps) -> anyhow::Result<()> {
        let declared = apps.flows().flat_map(|(app, flow)| flow.secrets.iter().map(move |name| (app, name.as_str())));
        let declared: BTreeSet<_> = declared.collect();
        let stored = client.call(secrets::LIST, []).await?;
        for (app, name) in declared {
            if !stored.iter().any(|secret| secret.app == app && secret.name == name) {
                let advice = format!("tasks that use it will wait until you run `longshore secret put {app}/{name}`");
                self.warnings.push(format!("the secret {app}/{name} has no value; {advice}"));
            }
        }
        Ok(())
    }

    fn plan_start(&mut self, entry: &FlowEntry) -> anyhow::Result<()> {
        let FlowEntry { file, apps, name, flow, resolved } = *entry;
        let on = flow.on.get_ref().to_string();
        let selector = flow.selector.get_ref();
        let lease_ms = flow.lease.as_ref().map(|lease| lease.get_ref().term_ms());
        let mut fields = vec![
            field_change("app", Value::Null, format!("{}/{}", apps.app_name(resolved.archive), flow.flow.get_ref())),
            field_change("on", Value::Null, &on),
            field_change("where", Value::Null, Some(selector).filter(|text| !text.is_empty())),
            field_change("lease_ms", Value::Null, lease_ms),
        ];
        fields.extend(compare_args(&BTreeMap::new(), &resolved.args));
        self.record_change("start", "instance", name, changed_fields(fields));
        let request = StartFlow {
            instance: Some(name.clone()),
            args: to_raw_args(&resolved.args)?,
            on: Some(Placement::Text(on)),
            selector: Some(selector.clone()),
            when_lost: Some(resolved.when_lost),
            owner: file.name.clone(),
            lease_ms,
            ..StartFlow::default()
        };
        self.flows.push(FlowStep::Start { archive: resolved.archive, flow: flow.flow.get_ref().clone(), request });
        Ok(())
    }

    async fn plan_update(
        &mut self,
        client: &Client,
        entry: &FlowEntry<'_>,
        instance: Instance,
        args: &Apply,
    ) -> anyhow::Result<()> {
        let FlowEntry { file, apps, name, flow, resolved } = *entry;
        entry.check_updatable(&instance)?;
        let too_old = || CliError::new(Exit::Failed, "this control node is too old for `longshore apply`; upgrade it");
        let base = instance.base_specification().ok_or_else(too_old)?;
        let (on, selector) = entry.resolve_placement(client, base).await?;
        let versions = &apps.archives[resolved.archive].versions;
        let version = [base.version, instance.version].into_iter().find(|version| versions.contains(version));
        let mut fields = vec![
            field_change(
                "version",
                base.version,
                version.or(versions.last().copied()).map_or(json!("new"), Value::from),
            ),
            field_change("on", &base.on, &on),
            field_change("where", &base.selector, &selector),
            field_change("when_lost", base.when_lost, resolved.when_lost),
            field_change("owner", &instance.owner, &file.name),
        ];
        fields.extend(compare_args(&base.args, &resolved.args));
        let mut fields = changed_fields(fields);
        if has_failed(&instance) {
            fields.push(field_change("rollout", "failed", "running"));
        }
        if fields.is_empty() {
            if rollout::active_rollout(&instance).is_some() {
                self.record_change("wait", "instance", name, fields);
            } else {
                self.report.unchanged += 1;
            }
            self.flows.push(FlowStep::Unchanged(Box::new(instance)));
            return Ok(());
        }
        self.record_change("update", "instance", name, fields);
        let request = UpdateInstance {
            version,
            args: to_raw_args(&resolved.args)?,
            unset_args: base.args.keys().filter(|arg| !flow.args.contains_key(*arg)).cloned().collect(),
            on: Some(Placement::Text(on)),
            selector: Some(selector),
            when_lost: Some(resolved.when_lost),
            owner: file.name.clone(),
            expected_revision: Some(instance.revision),
            rollout: rollout::options(&args.waves),
            dry_run: false,
        };
        self.flows.push(FlowStep::Update { archive: resolved.archive, name: name.clone(), request });
        Ok(())
    }
}

impl FlowEntry<'_> {
    /// Rejects changes that a rollout cannot make. Stopping the instance causes an outage, so that is left to the
    /// operator.
    fn check_updatable(&self, instance: &Instance) -> Result<(), CliError> {
        let Self { file, apps, name, flow, resolved } = *self;
        let is_pinned = resolved.declared.data == longshore_wire::data::DataPolicy::Pinned;
        let stays_on_all_workers = instance.on == "all" && *flow.on.get_ref() == PlacementSpec::ALL;
        let lease = flow.lease.as_ref().map(|lease| *lease.get_ref()).unwrap_or_default();
        let current_lease_ms = instance.lease_ms.unwrap_or(LeaseLength::default().term_ms());
        let (offset, message) = match &instance.owner {
            Some(owner) if Some(owner) != file.name.as_ref() => {
                (flow.offset, format!("is managed by the apply file named '{owner}'"))
            }
            _ if instance.app != apps.app_name(resolved.archive) => {
                (flow.app.span().start, format!("runs another app, '{}'", instance.app))
            }
            _ if instance.flow != *flow.flow.get_ref() => {
                (flow.flow.span().start, format!("runs another flow, '{}'", instance.flow))
            }
            _ if is_pinned != (instance.data == Some(DataPolicy::Pinned)) && !stays_on_all_workers => {
                (flow.app.span().start, "cannot add or remove data = \"pinned\" while it runs".to_owned())
            }
            // This also applies when changing to `wait`: the instance would retain its lease length, and use it again
            // after a change back to `replace`.
            _ if lease.term_ms() != current_lease_ms => {
                let offset = flow.lease.as_ref().map_or(flow.offset, |lease| lease.span().start);
                (offset, "cannot change its lease while it runs".to_owned())
            }
            _ => return Ok(()),
        };
        let advice = format!("to replace it, run `longshore flow stop {name}` first, which keeps its data");
        Err(conflict_error(file, offset, &format!("the instance {message}; {advice}")))
    }

    /// Returns `on` and `where` as the cluster would store them. If they change, a dry run checks that the tasks can
    /// move.
    async fn resolve_placement(&self, client: &Client, base: &Specification) -> anyhow::Result<(String, String)> {
        let on = &self.flow.on;
        let selector = &self.flow.selector;
        let is_same_count = on.get_ref().is_single_task() && matches!(base.on.as_str(), "one" | "1");
        let count = if is_same_count { base.on.clone() } else { on.get_ref().to_string() };
        if (&count, selector.get_ref(), self.resolved.when_lost) == (&base.on, &base.selector, base.when_lost) {
            return Ok((count, base.selector.clone()));
        }
        let request = UpdateInstance {
            on: Some(Placement::Text(count.clone())),
            selector: Some(selector.get_ref().clone()),
            when_lost: Some(self.resolved.when_lost),
            dry_run: true,
            ..UpdateInstance::default()
        };
        let offset = if count == base.on { selector.span().start } else { on.span().start };
        let planned = client.call(instances::UPDATE, [self.name]).body(&request).await;
        let planned = planned.map_err(|error| anyhow::Error::from(error).context(self.file.location(offset)))?;
        Ok((count, planned.base_specification().map_or(selector.get_ref(), |spec| &spec.selector).clone()))
    }
}

fn conflict_error(file: &ApplyFile, offset: usize, message: &str) -> CliError {
    CliError::new(Exit::Conflict, format!("{}: {}", file.location(offset), output::sanitize(message)))
}

fn field_change(name: &str, from: impl Serialize, to: impl Serialize) -> FieldChange {
    FieldChange { field: name.to_owned(), from: json!(from), to: json!(to) }
}

/// Removes the fields whose old and new values are equal.
fn changed_fields(fields: impl IntoIterator<Item = FieldChange>) -> Vec<FieldChange> {
    fields.into_iter().filter(|field| field.from != field.to).collect()
}

/// Returns the old and new value of every argument in either map, including unchanged ones.
fn compare_args(from: &BTreeMap<String, Value>, to: &BTreeMap<String, Value>) -> Vec<FieldChange> {
    let names: BTreeSet<&String> = from.keys().chain(to.keys()).collect();
    names.into_iter().map(|name| field_change(&format!("args.{name}"), from.get(name), to.get(name))).collect()
}

fn to_raw_args(args: &BTreeMap<String, Value>) -> serde_json::Result<BTreeMap<String, Box<RawValue>>> {
    args.iter().map(|(name, value)| Ok((name.clone(), to_raw_value(value)?))).collect()
}

/// Prints the plan as text: each change with its fields, then the totals.
pub(super) fn print(report: &Report) -> anyhow::Result<()> {
    for Change { action, kind, name, fields } in &report.changes {
        let action = if *action == "wait" { "wait for" } else { action };
        output::line(&output::sanitize(&format!("{action} {kind} {name}")))?;
        for FieldChange { field, from, to } in fields {
            let change = match (from, to) {
                (Value::Null, to) => to.to_string(),
                (from, Value::Null) => format!("{from} -> unset"),
                (from, to) => format!("{from} -> {to}"),
            };
            output::line(&output::sanitize(&format!("    {field}: {change}")))?;
        }
    }
    let changes = match report.changes.len() {
        0 => "no changes".to_owned(),
        1 => "1 change".to_owned(),
        count => format!("{count} changes"),
    };
    output::line(&format!("{changes}, {} unchanged", report.unchanged))
}
