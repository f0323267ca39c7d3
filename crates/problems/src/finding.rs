//! One case of a problem, before it is filtered for a caller and merged with like cases.

use longshore_api::status::{ProblemKind, ProblemSubject, Severity};
use longshore_state::{Headline, IncidentKey, ProblemId, Task};
use longshore_wire::{NodeId, TaskId};
use std::time::Duration;

/// The kinds that say that a task's process does not work.
pub(crate) const PROCESS_KINDS: [ProblemKind; 8] = [
    ProblemKind::TaskFailed,
    ProblemKind::TaskCrashing,
    ProblemKind::TaskUnhealthy,
    ProblemKind::TaskLost,
    ProblemKind::TaskUnknown,
    ProblemKind::TaskStopped,
    ProblemKind::TaskPending,
    ProblemKind::TaskImpaired,
];

/// Findings with the same name, headline and severity are merged into one problem.
#[derive(Debug)]
pub struct Finding {
    pub kind: ProblemKind,
    pub severity: Severity,
    pub subject: ProblemSubject,
    pub name: Option<String>,
    pub scope: Scope,
    pub headline: Headline,
    /// What this case adds to the number in the headline.
    pub amount: usize,
    pub detail: Option<String>,
    /// Whether it is merged only with the findings that have the same detail.
    pub is_told_by_detail: bool,
    pub advice: String,
    pub task: Option<TaskId>,
    pub list_filter: Option<String>,
    pub since_ms: Option<u64>,
    /// Set for a past incident, as opposed to a fault that is present.
    pub occurrence: Option<Occurrence>,
    /// The services of the task's Compose project that are down.
    pub services: Vec<String>,
    /// For unplaced work: whether the return of a worker would end it.
    pub awaits_worker: bool,
    /// Whether it would be critical, if it were not part of a planned gap that is on time.
    pub is_planned: bool,
}

/// Identifies a past incident in a dismissal.
#[derive(Debug)]
pub struct Occurrence {
    pub key: IncidentKey,
    pub time_ms: u64,
}

/// The workers that a finding concerns, which decides who sees it.
#[derive(Debug, Clone)]
pub enum Scope {
    /// Every caller sees it, so it must name no node or app.
    Public,
    /// Hidden from site tokens.
    Cluster,
    /// Its text must name no other node.
    Worker(NodeId),
    /// The workers of an instance. A site token sees it, without the detail, if it covers any of them.
    Placed(Vec<NodeId>),
    /// The workers that unplaced work is meant for. A site token sees it, without the detail, if it covers them all.
    Candidates(Vec<NodeId>),
    /// Like `Candidates`, for one value of a `per` label. The problem is that of each of these workers.
    Site(Vec<NodeId>),
}

impl Finding {
    pub fn is_critical(&self) -> bool {
        self.severity == Severity::Critical
    }

    /// Whether `status ack` takes it off the list.
    pub fn is_dismissible(&self) -> bool {
        self.occurrence.is_some() || self.kind == ProblemKind::TaskMissing
    }

    /// The number of tasks or workers that the finding stands for.
    pub fn affected(&self) -> usize {
        if self.kind == ProblemKind::EventsDropped { 1 } else { self.amount }
    }

    /// Identifies the problem of which this is a case.
    pub(crate) fn problem_id(&self) -> ProblemId {
        ProblemId {
            kind: self.kind.to_string(),
            is_critical: self.is_critical(),
            subject: self.subject.to_string(),
            name: self.name.clone(),
        }
    }

    /// Whether this is about a task.
    pub(crate) fn is_about(&self, task: &Task) -> bool {
        match &self.task {
            Some(id) => *id == task.id,
            None => self.subject == ProblemSubject::Instance && self.name.as_ref() == Some(&task.instance),
        }
    }

    /// Creates a warning about the cluster.
    pub(crate) fn new(kind: ProblemKind, headline: Headline, advice: impl Into<String>) -> Self {
        Self {
            kind,
            severity: Severity::Warning,
            subject: ProblemSubject::Cluster,
            name: None,
            scope: Scope::Cluster,
            headline,
            amount: 1,
            detail: None,
            is_told_by_detail: false,
            advice: advice.into(),
            task: None,
            list_filter: None,
            since_ms: None,
            occurrence: None,
            services: Vec::new(),
            awaits_worker: false,
            is_planned: false,
        }
    }

    pub(crate) fn fixed(kind: ProblemKind, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(kind, Headline::Fixed(message.into()), advice)
    }

    /// Creates a warning that reads `INSTANCE: 3 tasks PREDICATE`.
    pub(crate) fn for_task(kind: ProblemKind, task: &Task, predicate: &str, advice: impl Into<String>) -> Self {
        Self::new(kind, Headline::counted(&task.instance, "task", predicate), advice).on_task(task)
    }

    pub(crate) fn on_task(self, task: &Task) -> Self {
        let finding = self.about(ProblemSubject::Instance, &task.instance);
        Self { task: Some(task.id.clone()), scope: Scope::Worker(task.node), ..finding }
    }

    pub(crate) fn about(self, subject: ProblemSubject, name: &str) -> Self {
        Self { subject, name: Some(name.to_owned()), ..self }
    }

    pub(crate) fn critical(self) -> Self {
        Self { severity: Severity::Critical, ..self }
    }

    pub(crate) fn critical_if(self, condition: bool) -> Self {
        if condition { self.critical() } else { self }
    }

    pub(crate) fn scope(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    pub(crate) fn detail(self, detail: impl Into<Option<String>>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    pub(crate) fn since(self, since_ms: impl Into<Option<u64>>) -> Self {
        Self { since_ms: since_ms.into(), ..self }
    }

    /// Marks the finding as a past incident, which expires and can be dismissed.
    pub(crate) fn past(self, key: IncidentKey, time_ms: u64) -> Self {
        Self { occurrence: Some(Occurrence { key, time_ms }), ..self.since(time_ms) }
    }

    pub(crate) fn listed_as(self, filter: impl ToString) -> Self {
        Self { list_filter: Some(filter.to_string()), ..self }
    }
}

impl Scope {
    pub fn workers(&self) -> &[NodeId] {
        match self {
            Self::Public | Self::Cluster => &[],
            Self::Worker(worker) => std::slice::from_ref(worker),
            Self::Placed(workers) | Self::Candidates(workers) | Self::Site(workers) => workers,
        }
    }

    /// The workers that have the problem themselves, as opposed to those of an instance that has it.
    pub fn affected_workers(&self) -> &[NodeId] {
        if matches!(self, Self::Worker(_) | Self::Site(_)) { self.workers() } else { &[] }
    }
}

pub(crate) fn format_count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(crate) fn format_free_space(bytes: u64) -> String {
    format!("{} MiB free for its data directory", bytes >> 20)
}

pub(crate) fn format_skew(offset_ms: i64) -> String {
    let distance = longshore_input::format_duration(Duration::from_secs(offset_ms.unsigned_abs() / 1000));
    format!("{distance} {}", if offset_ms < 0 { "behind" } else { "ahead" })
}
