//! The active, staged and last good specifications of a task, and how one becomes another.
//!
//! [`longshore_wire::deployment`] describes the steps. The active specification always has the latest revision. A run
//! keeps the revision, the archive and the secret versions that it was started with.

use super::inputs::missing_secret;
use super::labels::DesiredLabels;
use super::preparation::{Preparation, PrepareJob};
use super::{Inputs, Kind, Process, adoption};
use crate::tasks::data::lineage::{Lineage, VersionStamp};
use longshore_wire::Labels;
use longshore_wire::data::DataSpec;
use longshore_wire::deployment::{Deployment, Trial};
use longshore_wire::secret::split_declared;
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone)]
pub(crate) struct Specs {
    /// The specification with which the next run starts. A run that is being replaced has an older one.
    pub(super) active: TaskSpec,
    pub(super) staged: Option<Staged>,
    /// The specification to return to if the active one fails its trial, with the revision that requested it.
    pub(super) last_good: Option<TaskSpec>,
    /// The test of becoming and staying ready that the active specification must pass, unless it is the last good one.
    pub(super) trial: Option<Trial>,
    /// The revision at which the desired specification was last requested. One that was rolled back is tried again only
    /// when this increases.
    pub(super) attempt: u64,
    /// The latest revision at which the active specification was the desired one.
    pub(super) requested_revision: u64,
    /// Whether the task has had neither a process nor a prepared specification on this worker.
    pub(crate) is_new: bool,
    /// Whether any run of the active specification has been ready.
    pub(super) has_been_ready: bool,
    /// The secrets that an earlier specification declares, but that the latest deployment has not listed.
    pub(super) unlisted_secrets: BTreeSet<String>,
    pub(super) labels: DesiredLabels,
    /// The preparation of the active specification, with the desired labels.
    pub(super) preparation: Preparation,
    /// The id of the most recent preparation job.
    pub(super) last_job: u64,
}

/// A desired specification that has not replaced the active one. It is stored in `task.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Staged {
    pub(super) spec: TaskSpec,
    /// The trial that the specification must pass once it is active, or else be rolled back.
    trial: Option<Trial>,
    /// Why the specification failed its trial, if it did. It is then not tried again.
    pub(super) trial_failure: Option<String>,
    /// The exit code of the run that failed the trial, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) trial_exit_code: Option<i32>,
    #[serde(skip)]
    pub(super) preparation: Preparation,
}

impl Staged {
    fn new(spec: TaskSpec, trial: Option<Trial>) -> Self {
        Self { spec, trial, trial_failure: None, trial_exit_code: None, preparation: Preparation::default() }
    }
}

impl Specs {
    pub(super) fn new(Deployment { mut spec, attempt, secrets, trial, .. }: Deployment) -> Self {
        update_secrets(&mut spec, &secrets);
        Self {
            requested_revision: spec.revision,
            labels: DesiredLabels { of_owner: spec.labels.clone(), ..DesiredLabels::default() },
            active: spec,
            staged: None,
            last_good: None,
            trial,
            attempt,
            is_new: true,
            has_been_ready: false,
            unlisted_secrets: BTreeSet::new(),
            preparation: Preparation::default(),
            last_job: 0,
        }
    }

    pub(super) fn kind(&self) -> Kind {
        Kind::of(&self.active)
    }

    /// Whether the task has only a placeholder specification, which must be neither stored nor started.
    pub(crate) const fn is_orphan(&self) -> bool {
        self.active.revision == 0
    }

    /// Whether the active specification is "hand-run". See [`adoption`].
    pub(crate) fn is_hand_run(&self) -> bool {
        adoption::is_hand_run(&self.active)
    }

    /// Whether the task has switched from a hand-run project, and may still return to it.
    pub(super) fn is_adopting(&self) -> bool {
        !self.is_hand_run() && self.last_good.as_ref().is_some_and(adoption::is_hand_run)
    }

    pub(crate) fn desired_archive(&self) -> longshore_wire::Digest {
        self.staged.as_ref().map_or(&self.active, |staged| &staged.spec).digest
    }

    /// Returns the active specification, or the one that is to replace a hand-run project.
    pub(crate) fn own(&self) -> &TaskSpec {
        match &self.staged {
            Some(staged) if self.is_hand_run() => &staged.spec,
            _ => &self.active,
        }
    }

    /// Returns the active specification, and the staged and last good ones if there are any.
    pub(crate) fn startable(&self) -> impl Iterator<Item = &TaskSpec> {
        let specs = [Some(&self.active), self.staged.as_ref().map(|staged| &staged.spec), self.last_good.as_ref()];
        specs.into_iter().flatten().filter(|spec| !adoption::is_hand_run(spec))
    }

    /// Replaces the versions of the given secrets in all specifications.
    pub(crate) fn update_secrets(&mut self, versions: &BTreeMap<String, u64>) {
        if update_secrets(&mut self.active, versions) {
            self.preparation = Preparation::default();
        }
        if let Some(staged) = &mut self.staged
            && update_secrets(&mut staged.spec, versions)
        {
            staged.preparation.invalidate();
        }
        if let Some(last_good) = &mut self.last_good {
            update_secrets(last_good, versions);
        }
    }

    /// Says why a specification cannot start, if one of its secrets has no value.
    pub(super) fn describe_missing_secret(&self, spec: &TaskSpec) -> Option<String> {
        let declared = missing_secret(spec)?;
        let (app, name) = split_declared(&spec.app, declared);
        let mut advice = format!("set one with `longshore secret put {app}/{name}`");
        if self.is_hand_run() || (self.is_new && spec.settings.adopt.is_some()) {
            advice += ", or take a running project's with `longshore app import`";
        }
        // The cluster sends values only for the versions that it knows, which is certain only of the desired one.
        if self.staged.as_ref().is_some_and(|desired| !desired.spec.secrets.contains_key(declared)) {
            advice = format!("if a restore has lost version {}, apply it again; otherwise {advice}", spec.version);
        }
        Some(format!("the secret '{name}' has no value for this worker; {advice}"))
    }

    /// Records the desired specification. A repeated request retains the progress made so far.
    pub(super) fn stage(&mut self, Deployment { spec, attempt, trial, .. }: Deployment) {
        let is_retry = attempt > self.attempt;
        self.attempt = attempt;
        if is_retry {
            self.preparation = Preparation::default();
        }
        let is_same_workload = spec.is_same_workload(&self.active);
        let has_same_archive = spec.digest == self.active.digest;
        match &mut self.staged {
            Some(staged) if !is_retry && staged.spec.is_same_workload(&spec) => {
                if (staged.spec.digest, &staged.spec.secrets) != (spec.digest, &spec.secrets) {
                    staged.preparation.invalidate();
                }
                staged.spec = TaskSpec { labels: staged.spec.labels.take(), ..spec };
                staged.trial = trial;
            }
            _ => self.staged = Some(Staged::new(spec, trial)),
        }
        if is_same_workload {
            self.trial = trial;
            if has_same_archive {
                self.activate_equivalent();
            }
        }
    }

    /// Stages the active specification before another one takes its place, unless a newer one is staged already.
    pub(super) fn stage_active(&mut self) {
        self.staged.get_or_insert_with(|| Staged::new(self.active.clone(), self.trial));
    }

    /// Returns why the staged specification must not follow the active one on its data, if that is so.
    pub(super) fn staged_data_conflict(&self) -> Option<String> {
        let staged = self.staged.as_ref().filter(|_| !self.is_new)?;
        VersionStamp::of(&self.active).conflict_with(&staged.spec)
    }

    /// Activates a staged specification that has the same workload as the active one. The process keeps running.
    pub(super) fn activate_equivalent(&mut self) {
        let Some(staged) = self.staged.take() else { return };
        self.active = TaskSpec { labels: self.active.labels.take(), ..staged.spec };
        self.requested_revision = self.active.revision;
        if let Some(last_good) = &mut self.last_good
            && last_good.is_same_workload(&self.active)
        {
            last_good.clone_from(&self.active);
        }
    }

    /// Activates a staged specification with another workload, and puts it on trial. Returns the one it replaces.
    pub(super) fn switch(&mut self) -> Option<TaskSpec> {
        let of_adoption = if self.is_adopting() { self.trial } else { None };
        let Staged { spec, trial, .. } = self.staged.take()?;
        self.trial = trial.or(of_adoption);
        self.is_new = false;
        self.has_been_ready = false;
        // A scheduled task has no readiness to test, so it passes its trial immediately. A version that was left by
        // a rollback or a restore is not returned to later: the one that replaces it takes its place.
        let is_withdrawn =
            self.own_trial().is_none() && self.last_good.as_ref().is_some_and(|good| good.version > spec.version);
        if Kind::of(&spec) == Kind::Scheduled || is_withdrawn {
            self.last_good = can_return_to(&spec).then(|| spec.clone());
        }
        Some(self.activate(spec))
    }

    /// Returns to the last good specification after the active one has failed its trial. Returns the failed one.
    pub(super) fn roll_back(&mut self, reason: String, exit_code: Option<i32>) -> Option<TaskSpec> {
        let mut last_good = self.last_good.clone()?;
        let requested_revision = last_good.revision;
        copy_assignment(&self.active, &mut last_good);
        last_good.labels.clone_from(&self.active.labels);
        // This rollback is a later choice than that of the failed version, on whose data the last good one starts.
        last_good.data.chosen_revision = last_good.data.chosen_revision.max(self.active.data.chosen_revision + 1);
        self.stage_active();
        let failed = self.activate(last_good);
        self.requested_revision = requested_revision;
        self.has_been_ready = true;
        // If another specification has been staged during the trial, that one still gets its turn.
        if let Some(staged) = self.staged.as_mut().filter(|staged| staged.spec.is_same_workload(&failed)) {
            staged.trial_failure = Some(reason);
            staged.trial_exit_code = exit_code;
            staged.preparation = Preparation::default();
        }
        Some(failed)
    }

    /// Replaces the active specification, and returns the previous one.
    pub(super) fn activate(&mut self, spec: TaskSpec) -> TaskSpec {
        self.requested_revision = spec.revision;
        self.preparation = Preparation::default();
        std::mem::replace(&mut self.active, spec)
    }

    /// Adds how the hand-run project has fared to the reason of a failed trial.
    pub(crate) fn record_undo(&mut self, ending: &str) {
        if let Some(reason) = self.staged.as_mut().and_then(|staged| staged.trial_failure.as_mut()) {
            *reason = format!("{ending}: {reason}");
        }
    }

    /// Returns the trial, if it allows the return to an earlier specification of the task's own.
    fn own_trial(&self) -> Option<Trial> {
        self.trial.filter(|trial| !trial.only_adoption)
    }

    /// Returns the trial that the active specification has yet to pass, provided that the last good one could start.
    pub(super) fn pending_trial(&self, inputs: &Inputs) -> Option<Trial> {
        if self.is_adopting() {
            return Some(self.trial.unwrap_or(adoption::DEFAULT_TRIAL));
        }
        let good = self.last_good.as_ref()?;
        if good.is_same_workload(&self.active) || !inputs.are_complete(good) { None } else { self.own_trial() }
    }

    /// Records that the active specification works.
    pub(super) fn mark_good(&mut self) {
        let is_active = |good: &TaskSpec| good.version == self.active.version && good.is_same_workload(&self.active);
        if !can_return_to(&self.active) {
            self.last_good = None;
        } else if !self.last_good.as_ref().is_some_and(is_active) {
            self.last_good = Some(TaskSpec { revision: self.requested_revision, ..self.active.clone() });
        }
    }

    /// The cluster also sends fallbacks to a task whose data has kept it from starting.
    pub(crate) fn may_inherit(&self, deployment: &Deployment) -> bool {
        self.is_new || !deployment.fallbacks.is_empty()
    }

    /// Gives a new task the last good specification that its data remembers, if the deployment has it.
    pub(crate) fn inherit_last_good(&mut self, lineage: &Lineage, deployment: &Deployment) {
        if let (None, Some(good)) = (&self.last_good, lineage.last_good) {
            let spec = [&deployment.spec].into_iter().chain(&deployment.fallbacks).find(|spec| good.matches(spec));
            self.last_good = spec.filter(|spec| can_return_to(spec)).cloned();
        }
    }

    /// Whether the task is scheduled, and has never been prepared on this worker.
    pub(super) fn is_unprepared_schedule(&self, process: &Process) -> bool {
        self.is_new && self.kind() == Kind::Scheduled && !process.is_finished()
    }

    /// Returns the jobs that must be in progress after the latest tick. Any other job is obsolete.
    pub(crate) fn prepare_jobs(&self) -> impl Iterator<Item = PrepareJob<'_>> {
        let staged = self.staged.as_ref().map(|staged| (&staged.preparation, &staged.spec));
        [(&self.preparation, &self.active)].into_iter().chain(staged).filter_map(|(preparation, spec)| {
            let (id, is_active) = (preparation.job()?, std::ptr::eq(spec, &self.active));
            Some(PrepareJob { id, spec, labels: self.labels.get(), is_active, is_hand_run: self.is_hand_run() })
        })
    }

    /// Returns the preparation whose job has this id, unless the job is obsolete.
    pub(crate) fn preparation_of(&mut self, id: u64) -> Option<&mut Preparation> {
        let staged = self.staged.as_mut().map(|staged| &mut staged.preparation);
        [&mut self.preparation].into_iter().chain(staged).find(|preparation| preparation.job() == Some(id))
    }

    /// Records the result of a job, unless the job is obsolete. An error is a message for users.
    pub(crate) fn finish_preparation(&mut self, id: u64, result: Result<(), String>, now: u64) {
        if self.preparation.job() == Some(id) && result.is_ok() {
            self.is_new = false;
        }
        if let Some(preparation) = self.preparation_of(id) {
            preparation.finish(result, now);
        }
    }

    /// Whether the active specification may render differently with the desired labels.
    pub(super) fn has_new_labels(&self) -> bool {
        self.labels.would_change(&self.active)
    }

    /// Records the worker's current labels.
    pub(crate) fn observe_labels(&mut self, labels: Labels) {
        self.request_labels(DesiredLabels { of_worker: Some(labels), ..self.labels.clone() });
    }

    pub(super) fn request_labels(&mut self, labels: DesiredLabels) {
        let has_changed = labels.get() != self.labels.get();
        let was_deferred = self.labels.is_deferred && !labels.is_deferred;
        self.labels = labels;
        if was_deferred || (has_changed && self.has_new_labels()) {
            self.preparation = Preparation::default();
        }
    }
}

/// A job or a leased task is never returned to, because that could repeat its work.
fn can_return_to(spec: &TaskSpec) -> bool {
    Kind::of(spec).may_repeat() && !spec.exclusive
}

/// Copies the fields that describe a task's assignment rather than its workload.
pub(super) fn copy_assignment(from: &TaskSpec, to: &mut TaskSpec) {
    to.revision = from.revision;
    to.update = from.update;
    to.paused = from.paused;
    to.partitions.clone_from(&from.partitions);
    to.run_request = from.run_request;
    to.data = DataSpec { policy: to.data.policy, chosen_revision: to.data.chosen_revision, ..from.data.clone() };
}

/// Replaces the versions of those secrets that the specification declares. Returns whether any has changed.
pub(super) fn update_secrets(spec: &mut TaskSpec, versions: &BTreeMap<String, u64>) -> bool {
    let mut has_changed = false;
    for (name, version) in &mut spec.secrets {
        if let Some(new) = versions.get(name) {
            has_changed |= version != new;
            *version = *new;
        }
    }
    has_changed
}
