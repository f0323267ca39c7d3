//! Compares an apply file with the cluster, and builds the requests that reconcile them. Planning changes nothing.

use super::apps::Apps;
use super::data_from::start_order;
use super::entry::{FlowEntry, conflict_error};
use super::file::ApplyFile;
use super::preview::{self, Preview};
use super::projects;
use super::report::Change;
use super::report::FieldChange;
use super::report::Report;
use super::report::WaitingRollout;
use super::report::changed_fields;
use super::report::compare_args;
use super::report::compare_options;
use super::report::compare_windows;
use super::report::field_change;
use crate::args::apply::Apply;
use crate::args::rollout::RolloutFlags;
use crate::common::apps::describe_unchecked;
use crate::common::options;
use crate::common::plan::assigned_workers;
use crate::common::progress;
use crate::common::services::ServiceCatalog;
use crate::common::task;
use crate::error::{CliError, Exit};
use longshore_api::Client;
use longshore_api::instances::{
    self, Instance, InstancePlan, InstanceState, Placement, RolloutState, StartFlow, UnsettledReason, UpdateInstance,
    WhenLost,
};
use longshore_api::secrets;
use longshore_api::tasks::ChangePhase;
use longshore_api::topics::{self, NewTopic, TopicSummary};
use longshore_wire::secret::split_declared;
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
    /// The running instances that the file declares, as they were before any change.
    pub(super) existing: Vec<Instance>,
}

/// A planned change to a topic. The first field is the topic name.
pub(super) enum TopicStep {
    /// Creates a topic: the topic name and its settings.
    Create(String, NewTopic),
    /// Changes the retention of a topic: the topic name and the new retention.
    SetRetention(String, String),
}

/// The action for one instance. A request without a version gets the newest version of its archive.
pub(super) enum FlowStep {
    /// Leaves this instance as it is, because it already matches the file.
    Unchanged(Box<Instance>),
    /// Starts a new instance of `flow` from the archive with the index `archive`.
    Start { archive: usize, flow: String, request: StartFlow },
    /// Updates the instance `name`, whose app is the archive with the index `archive`.
    Update { archive: usize, name: String, request: UpdateInstance },
}

impl Plan {
    /// Compares the apply file with the cluster's state, and returns the changes needed to match the file.
    pub(super) async fn build(client: &Client, file: &ApplyFile, apps: &Apps, args: &Apply) -> anyhow::Result<Self> {
        let report = Report { name: file.name.clone(), dry_run: args.dry_run, ..Report::default() };
        let mut plan = Self { report, ..Self::default() };
        let topics = client.call(topics::LIST, []).await?;
        let instances = client.call(instances::LIST, []).await?;
        let entry = |name| FlowEntry { file, apps, name, flow: &file.flows[name], resolved: &apps.resolved[name] };
        let declared = instances.iter().filter_map(|it| Some((entry(file.flows.get_key_value(&it.instance)?.0), it)));
        let failed = declared.filter(|(entry, instance)| args.no_retry && entry.has_failed_on(instance));
        for (FlowEntry { name, .. }, instance) in failed {
            plan.report.not_retried.push(name.clone());
            if instance.wanted == InstanceState::Stopped {
                plan.warnings.push(format!("the instance '{name}' stays stopped"));
            }
        }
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
        plan.check_services(client, file, apps).await;
        plan.warnings.extend(projects::shared_name_warnings(file, apps));
        let is_dropped =
            |it: &&Instance| it.owner.is_some() && it.owner == file.name && !file.flows.contains_key(&it.instance);
        plan.prune.extend(live.values().filter(|it| args.prune && is_dropped(it)).map(|it| it.instance.clone()));
        let dropped = Vec::from_iter(live.values().filter(is_dropped).cloned());
        for name in start_order(file, apps, &live)? {
            let entry = entry(name);
            plan.check_topics(&entry, &topics)?;
            let mut workers = live.get(name).map(assigned_workers).unwrap_or_default();
            match live.remove(name) {
                _ if plan.report.not_retried.contains(name) => continue,
                Some(instance) => {
                    plan.plan_update(client, &entry, &instance, args).await?;
                    plan.existing.push(instance);
                }
                None => plan.plan_start(client, &entry, &args.waves).await?,
            }
            if args.dry_run {
                let planned = plan.report.changes.iter().filter(|change| change.name == *name).flat_map(|it| &it.plan);
                workers.extend(planned.flat_map(|planned| planned.start.clone()));
                let is_changed = plan.report.changes.iter().any(|it| it.name == *name && it.plan.is_some());
                let existing = plan.existing.iter().find(|instance| instance.instance == *name);
                let tasks = existing.map_or(&[][..], |instance| &instance.tasks);
                let adoptions = projects::preview_adoption(client, &entry, &workers, tasks, is_changed).await?;
                plan.report.adoptions.extend(adoptions);
            }
        }
        for instance in &dropped {
            let name = &instance.instance;
            if args.prune {
                plan.record_instance_change("stop", name, Vec::new(), Some(preview::stop(instance)));
            } else {
                plan.warnings.push(format!("the instance '{name}' is no longer in the file; --prune stops it"));
            }
        }
        Ok(plan)
    }

    fn record_change(&mut self, action: &'static str, kind: &'static str, name: &str, fields: Vec<FieldChange>) {
        self.report.changes.push(Change {
            action,
            kind,
            name: name.to_owned(),
            fields,
            plan: None,
            delays: Vec::new(),
        });
    }

    fn record_instance_change(
        &mut self,
        action: &'static str,
        name: &str,
        fields: Vec<FieldChange>,
        plan: Option<InstancePlan>,
    ) {
        let name = name.to_owned();
        self.report.changes.push(Change { action, kind: "instance", name, fields, plan, delays: Vec::new() });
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
        let declared =
            apps.flows().flat_map(|(app, flow)| flow.secrets.iter().map(move |name| split_declared(app, name)));
        let declared: BTreeSet<_> = declared.collect();
        let stored = client.call(secrets::LIST, []).await?;
        for (app, name) in declared {
            if !stored.iter().any(|secret| secret.app == app && secret.name == name) {
                let advice = format!(
                    "new tasks will wait for it, and a rollout will fail, so run `longshore secret put {app}/{name}` first"
                );
                self.warnings.push(format!("the secret {app}/{name} has no value; {advice}"));
            }
        }
        Ok(())
    }

    /// Warns about services that the flows cannot reach, and about the rights that the new versions revoke.
    async fn check_services(&mut self, client: &Client, file: &ApplyFile, apps: &Apps) {
        let new: Vec<_> = self.deploy.iter().map(|index| &apps.archives[*index].manifest).collect();
        let Some(catalog) = ServiceCatalog::fetch(client, &new).await else { return };
        self.warnings.extend(catalog.revocations());
        for ((name, flow), declared) in file.flows.iter().zip(apps.flows()) {
            let warnings = catalog.check_instance(client, declared, flow.selector.get_ref()).await;
            self.warnings.extend(warnings.into_iter().map(|warning| format!("{name}: {warning}")));
        }
    }

    /// `flags` is `None` if the cluster cannot take them with a start.
    async fn plan_start(&mut self, client: &Client, entry: &FlowEntry<'_>, flags: &RolloutFlags) -> anyhow::Result<()> {
        let FlowEntry { file, apps, name, flow, resolved } = *entry;
        let on = flow.on.get_ref().to_string();
        let selector = flow.selector.get_ref();
        let lease_ms = flow.lease.as_ref().map(|lease| lease.get_ref().term_ms());
        let mut fields = vec![
            field_change("app", Value::Null, format!("{}/{}", apps.app_name(resolved.archive), flow.flow.get_ref())),
            field_change("on", Value::Null, &on),
            field_change("per", Value::Null, &flow.per),
            field_change("where", Value::Null, Some(selector).filter(|text| !text.is_empty())),
            field_change("lease_ms", Value::Null, lease_ms),
        ];
        fields.extend(compare_args(&BTreeMap::new(), &resolved.args));
        fields.extend(compare_options(None, flow.rollout.as_ref()));
        fields.extend(compare_windows(None, entry.window()));
        let request = StartFlow {
            instance: Some(name.clone()),
            args: to_raw_args(&resolved.args)?,
            on: Some(Placement::Text(on)),
            per: flow.per.clone(),
            selector: Some(selector.clone()),
            when_lost: Some(entry.when_lost()).filter(|it| *it != WhenLost::Auto),
            owner: file.name.clone(),
            lease_ms,
            rollout: flow.rollout.clone(),
            window: entry.window().cloned(),
            flags: Some(options::to_request(flags)),
            replace_options: true,
            ..StartFlow::default()
        };
        let Preview { plan, mut warnings, .. } = self.judge(entry, preview::start(client, entry, &request).await)?;
        if plan.is_none() && self.needs_earlier_step(entry) {
            warnings = vec![format!("{name}: not checked, because it depends on an earlier step")];
        }
        // A real run reports pending tasks while it waits.
        if self.report.dry_run {
            self.warnings.extend(warnings);
        }
        self.record_instance_change("start", name, changed_fields(fields), plan);
        self.flows.push(FlowStep::Start { archive: resolved.archive, flow: flow.flow.get_ref().clone(), request });
        Ok(())
    }

    async fn plan_update(
        &mut self,
        client: &Client,
        entry: &FlowEntry<'_>,
        instance: &Instance,
        args: &Apply,
    ) -> anyhow::Result<()> {
        let FlowEntry { file, name, flow, resolved, .. } = *entry;
        entry.check_updatable(instance)?;
        let too_old = || CliError::new(Exit::Failed, "this control node is too old for `longshore apply`; upgrade it");
        let base = instance.base_specification().ok_or_else(too_old)?;
        let (on, selector) = entry.resolve_placement(client, instance, base).await?;
        let versions = &entry.archive().versions;
        let version = [base.version, instance.version].into_iter().find(|version| versions.contains(version));
        let target = version.or(versions.last().copied()).map_or(json!("new"), Value::from);
        let (old_when_lost, when_lost) = entry.when_lost_change(instance, base);
        let mut fields = changed_fields([
            field_change("version", base.version, target),
            field_change("on", &base.on, &on),
            field_change("per", &base.per, &flow.per),
            field_change("where", &base.selector, &selector),
            field_change("when_lost", old_when_lost, when_lost),
            field_change("owner", &instance.owner, &file.name),
        ]);
        fields.extend(changed_fields(compare_args(&base.args, &resolved.args)));
        let is_same_target = fields.is_empty();
        let waits_for = progress::suspension(instance);
        fields.extend(rollout_change(instance, waits_for, &args.waves));
        if args.waves.storable.freeze.is_some() || args.waves.no_freeze {
            fields.extend(changed_fields([field_change("freeze", &instance.freeze, &args.waves.storable.freeze)]));
        }
        let option_changes = compare_options(instance.rollout_options.as_ref(), flow.rollout.as_ref());
        let window_changes = compare_windows(instance.window.as_ref(), entry.window());
        // Unchanged settings are not sent, because an older control node would reject them.
        let request = UpdateInstance {
            version,
            args: to_raw_args(&resolved.args)?,
            unset_args: base.args.keys().filter(|arg| !flow.args.contains_key(*arg)).cloned().collect(),
            on: Some(Placement::Text(on)),
            per: entry.per_change(base),
            selector: Some(selector),
            when_lost: Some(entry.when_lost_for(instance)),
            owner: file.name.clone(),
            expected_revision: Some(instance.revision),
            rollout: options::to_request(&args.waves),
            rollout_options: (!option_changes.is_empty()).then(|| flow.rollout.clone().unwrap_or_default()),
            window: if window_changes.is_empty() { None } else { entry.window().cloned() },
            no_window: instance.window.is_some() && flow.window.is_none(),
            dry_run: false,
        };
        fields.extend(option_changes.into_iter().chain(window_changes));
        // The cluster refuses `--no-canary` for a rollout that waits for promotion.
        let concerns_canary = waits_for == Some(UnsettledReason::Promotion) && args.waves.no_canary;
        if fields.is_empty() && !concerns_canary {
            self.plan_unchanged(instance, waits_for);
            return Ok(());
        }
        if let Some(waits_for) = waits_for.filter(|_| is_same_target && !args.waves.now) {
            self.report.waiting.push(WaitingRollout { instance: name.clone(), waits_for });
        }
        let Preview { plan, delays, warnings } = self.judge(entry, preview::update(client, entry, &request).await)?;
        self.warnings.extend(warnings);
        self.report.changes.push(Change {
            action: "update",
            kind: "instance",
            name: name.clone(),
            fields,
            plan,
            delays,
        });
        self.flows.push(FlowStep::Update { archive: resolved.archive, name: name.clone(), request });
        Ok(())
    }

    /// Passes on the rejection of a dry run, unless that says nothing about the real request.
    fn judge(&self, entry: &FlowEntry<'_>, preview: anyhow::Result<Preview>) -> anyhow::Result<Preview> {
        let error = match preview {
            Ok(preview) => return Ok(preview),
            Err(error) => error,
        };
        let warning = match error.downcast_ref().and_then(|error| describe_unchecked(entry.name, error)) {
            Some(warning) => warning,
            None if self.needs_earlier_step(entry) => {
                format!("{}: not checked, because it depends on an earlier step: {error}", entry.name)
            }
            None => return Err(error.context(entry.file.location(entry.flow.offset))),
        };
        Ok(Preview { warnings: Vec::from_iter(self.report.dry_run.then_some(warning)), ..Preview::default() })
    }

    /// Whether the steps before an entry may change what the cluster says of it.
    fn needs_earlier_step(&self, entry: &FlowEntry<'_>) -> bool {
        let declared = &entry.resolved.declared;
        let has_earlier_flow = self.flows.iter().any(|step| !matches!(step, FlowStep::Unchanged(_)));
        (entry.flow.topic().is_some() && !self.topics.is_empty())
            || (declared.settings.data_from.is_some() && has_earlier_flow)
            || (!declared.reserve.is_zero() && (has_earlier_flow || !self.prune.is_empty()))
    }

    /// Records an instance that matches the file. `waits_for` is set if its rollout waits for `flow promote` or for its
    /// maintenance window.
    fn plan_unchanged(&mut self, instance: &Instance, waits_for: Option<UnsettledReason>) {
        let name = &instance.instance;
        if let Some(waits_for) = waits_for {
            self.report.waiting.push(WaitingRollout { instance: name.clone(), waits_for });
        }
        if waits_for.is_none() && progress::active_rollout(instance).is_some() {
            self.record_instance_change("wait", name, Vec::new(), None);
        } else {
            self.report.unchanged += 1;
        }
        self.flows.push(FlowStep::Unchanged(Box::new(instance.clone())));
    }
}

/// What the command does to the instance's last rollout: it retries one that has failed or whose catch-up is halted, and
/// gives its options to one that is in progress or has tasks left that wait for the window.
fn rollout_change(
    instance: &Instance,
    waits_for: Option<UnsettledReason>,
    waves: &RolloutFlags,
) -> Option<FieldChange> {
    let is_staging = || {
        let mut phases = instance.tasks.iter().filter(|task| !task.frozen).filter_map(task::phase);
        phases.any(|phase| matches!(phase, ChangePhase::Downloading | ChangePhase::Preparing | ChangePhase::Staged))
    };
    match (progress::spec_rollout(instance).map(|rollout| rollout.state), waits_for) {
        (Some(RolloutState::Failed), _) => Some(field_change("rollout", "failed", "running")),
        (_, Some(UnsettledReason::Window)) if waves.now => Some(field_change("rollout", "waiting", "running")),
        (Some(state @ (RolloutState::Running | RolloutState::Held)), _) => {
            let mut given = options::to_stored(&waves.storable).unwrap_or_default();
            given.auto_rollback = options::to_request(waves).auto_rollback;
            let flags = Some(options::describe_stored(&given)).filter(|flags| !flags.is_empty())?;
            Some(field_change("rollout", state, format!("{state} with {flags}")))
        }
        _ if instance.tasks.iter().any(task::has_failed_adoption) => {
            Some(field_change("adoption", "failed", "running"))
        }
        _ if (instance.waiting.is_some() && waves.storable.batch.is_some()) || (waves.now && is_staging()) => {
            Some(field_change("rollout", "waiting", "running"))
        }
        _ => instance.halted.as_ref().map(|_| field_change("rollout", "halted", "running")),
    }
}

fn to_raw_args(args: &BTreeMap<String, Value>) -> serde_json::Result<BTreeMap<String, Box<RawValue>>> {
    args.iter().map(|(name, value)| Ok((name.clone(), to_raw_value(value)?))).collect()
}
