//! Compares one flow of an apply file with its instance.

use super::apps::{Apps, Archive, ResolvedFlow};
use super::file::{ApplyFile, Flow};
use crate::common::{failover, task};
use crate::error::{CliError, Exit};
use crate::output;
use longshore_api::Client;
use longshore_api::apps::DataPolicy;
use longshore_api::instances::{
    self, Failover, Instance, Placement, Specification, StartRollout, UpdateInstance, WhenLost,
};
use longshore_state::{PlacementSpec, Selector};
use longshore_wire::lease::LeaseLength;

/// One flow of the apply file, with everything that is needed to plan it.
pub(super) struct FlowEntry<'a> {
    pub(super) file: &'a ApplyFile,
    pub(super) apps: &'a Apps,
    pub(super) name: &'a String,
    pub(super) flow: &'a Flow,
    pub(super) resolved: &'a ResolvedFlow,
}

impl FlowEntry<'_> {
    /// Returns the archive of the flow's app.
    pub(super) fn archive(&self) -> &Archive {
        &self.apps.archives[self.resolved.archive]
    }

    /// Whether the instance's last attempt at what this entry declares has failed, or was rolled back.
    pub(super) fn has_failed_on(&self, instance: &Instance) -> bool {
        let Self { flow, resolved, .. } = *self;
        let selector = Selector::parse(flow.selector.get_ref()).map(|parsed| parsed.to_string());
        let has_work =
            |spec: &Specification| self.archive().versions.contains(&spec.version) && spec.args == resolved.args;
        let has_placement = |spec: &Specification| {
            (&spec.per, spec.when_lost) == (&flow.per, resolved.when_lost)
                && spec.on == self.count(spec)
                && selector.as_ref() == Ok(&spec.selector)
        };
        // Another placement is no reason to try a failed version again.
        let only_moves = instance.base_specification().is_some_and(has_work);
        let is_declared = |spec: &&Specification| has_work(spec) && (!only_moves || has_placement(spec));
        let repeats_adoption = only_moves && instance.tasks.iter().any(task::has_failed_adoption);
        let mut attempts = instance.base_specification().into_iter().chain(instance.specifications.iter().rev());
        (&instance.app, &instance.flow) == (&self.archive().manifest.name, flow.flow.get_ref())
            && attempts.find(is_declared).is_some_and(|spec| spec.failed || repeats_adoption)
    }

    /// The entry's `on`, spelled as in `base` if both mean the same.
    fn count(&self, base: &Specification) -> String {
        let on = self.flow.on.get_ref();
        if on.is_single_task() && matches!(base.on.as_str(), "one" | "1") { base.on.clone() } else { on.to_string() }
    }

    /// The `per` of an update request: unset if it is unchanged, and empty to remove it.
    pub(super) fn per_change(&self, base: &Specification) -> Option<String> {
        (self.flow.per != base.per).then(|| self.flow.per.clone().unwrap_or_default())
    }

    /// The entry's `when_lost`, which is `auto` if only the default makes it `replace`.
    pub(super) fn when_lost(&self) -> WhenLost {
        let is_stated = self.flow.when_lost.as_ref().is_some_and(|given| *given.get_ref() == WhenLost::Replace);
        if self.resolved.when_lost == WhenLost::Replace && !is_stated {
            WhenLost::Auto
        } else {
            self.resolved.when_lost
        }
    }

    /// The `when_lost` of an update request. A cluster below feature level 14 has no `auto`.
    pub(super) fn when_lost_for(&self, instance: &Instance) -> WhenLost {
        if instance.failover.is_some() { self.when_lost() } else { self.resolved.when_lost }
    }

    /// The old and the new `when_lost`, for the plan. They differ if the entry is the first to choose a failover.
    pub(super) fn when_lost_change(&self, instance: &Instance, base: &Specification) -> (String, String) {
        let new = self.when_lost_for(instance).to_string();
        let old = match instance.failover {
            _ if base.when_lost != WhenLost::Replace => base.when_lost.to_string(),
            Some(Failover::WithoutData) => WhenLost::Auto.to_string(),
            Some(Failover::Unchosen) if self.resolved.when_lost == WhenLost::Replace => {
                if failover::concerns_data(instance) { Failover::Unchosen.to_string() } else { new.clone() }
            }
            _ => base.when_lost.to_string(),
        };
        (old, new)
    }

    pub(super) fn window(&self) -> Option<&instances::Window> {
        self.flow.window.as_ref().map(toml::Spanned::get_ref)
    }

    /// Rejects changes that a rollout cannot make. Stopping the instance causes an outage, so that is left to the
    /// operator.
    pub(super) fn check_updatable(&self, instance: &Instance) -> Result<(), CliError> {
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
    pub(super) async fn resolve_placement(
        &self,
        client: &Client,
        instance: &Instance,
        base: &Specification,
    ) -> anyhow::Result<(String, String)> {
        let on = &self.flow.on;
        let selector = &self.flow.selector;
        let count = self.count(base);
        if (&count, selector.get_ref(), self.resolved.when_lost) == (&base.on, &base.selector, base.when_lost)
            && self.flow.per == base.per
        {
            return Ok((count, base.selector.clone()));
        }
        let has_canary = instance.rollout_options.as_ref().is_some_and(|stored| stored.canary.is_some())
            || instance.upgrade.as_ref().is_some_and(|rollout| rollout.canary.is_some());
        let request = UpdateInstance {
            // After a failed rollout a change must name its version, as the real one will.
            version: Some(base.version),
            on: Some(Placement::Text(count.clone())),
            per: self.per_change(base),
            selector: Some(selector.get_ref().clone()),
            when_lost: Some(self.when_lost_for(instance)),
            // The window and the canary are checked later, together with the rest of the update.
            no_window: instance.window.is_some(),
            rollout: StartRollout { canary: has_canary.then(String::new), ..StartRollout::default() },
            dry_run: true,
            ..UpdateInstance::default()
        };
        let offset = if self.flow.per != base.per {
            self.flow.offset
        } else if count == base.on {
            selector.span().start
        } else {
            on.span().start
        };
        let planned = client.call(instances::UPDATE, [self.name]).body(&request).await;
        let planned = planned.map_err(|error| anyhow::Error::from(error).context(self.file.location(offset)))?;
        Ok((count, planned.base_specification().map_or(selector.get_ref(), |spec| &spec.selector).clone()))
    }
}

pub(super) fn conflict_error(file: &ApplyFile, offset: usize, message: &str) -> CliError {
    CliError::new(Exit::Conflict, format!("{}: {}", file.location(offset), output::sanitize(message)))
}
