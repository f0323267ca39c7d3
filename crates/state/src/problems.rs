//! The problems that have been announced as events, and have not ended since.
//!
//! The leader finds the problems, and decides when to announce them. Only the result is replicated, so that the next
//! leader repeats no announcement, and can announce the end.

use crate::event::NewEvent;
use imbl::OrdMap;
use longshore_wire::NodeId;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The limit of one command, with which its event still fits into a webhook's message.
pub const MAX_CASES_PER_COMMAND: usize = 5000;

/// Identifies a problem, whichever workers it affects. Kinds and subjects have the names that the API uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProblemId {
    pub kind: String,
    pub is_critical: bool,
    pub subject: String,
    pub name: Option<String>,
}

/// Identifies one case of a problem: that on a worker, or else the only one.
pub type CaseId = (Arc<ProblemId>, Option<NodeId>);

/// What the announcement of a case's end needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenCase {
    pub headline: Arc<Headline>,
    pub facts: CaseFacts,
}

/// What was announced of one case.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaseFacts {
    /// What the case adds to the number in the headline.
    pub amount: usize,
    /// The worker may have another name when the case ends, or none.
    pub worker_name: Option<String>,
    /// For a past incident: when it happened, in Unix milliseconds.
    pub occurred_ms: Option<u64>,
    /// The services of a Compose project that are down. Another one is announced again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub services: BTreeSet<String>,
}

/// The first line of a problem, without the number of its cases.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Headline {
    Fixed(String),
    /// `PREFIX: 3 NOUNs PREDICATE`.
    Counted {
        prefix: String,
        noun: Cow<'static, str>,
        predicate: String,
    },
    /// `w1 SINGULAR`, or `9 workers PLURAL`.
    Workers {
        singular: Cow<'static, str>,
        plural: Cow<'static, str>,
    },
}

/// Opens or closes cases of one problem. Its event is recorded only if that changes a case, so a repetition is silent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemCommand {
    Open {
        problem: Arc<ProblemId>,
        headline: Arc<Headline>,
        cases: Vec<(Option<NodeId>, CaseFacts)>,
        event: NewEvent,
    },
    Close {
        problem: Arc<ProblemId>,
        cases: Vec<Option<NodeId>>,
        event: Option<NewEvent>,
    },
    /// Takes services that work again out of cases that stay open.
    ForgetServices {
        problem: Arc<ProblemId>,
        services: Vec<(Option<NodeId>, String)>,
    },
}

impl ProblemCommand {
    pub(crate) fn names_services(&self) -> bool {
        match self {
            Self::Open { cases, .. } => cases.iter().any(|(_, facts)| !facts.services.is_empty()),
            Self::Close { .. } => false,
            Self::ForgetServices { .. } => true,
        }
    }
}

/// Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct OpenProblems {
    pub(crate) cases: OrdMap<CaseId, OpenCase>,
}

impl Headline {
    pub fn counted(prefix: &str, noun: &'static str, predicate: &str) -> Self {
        Self::Counted { prefix: prefix.to_owned(), noun: noun.into(), predicate: predicate.to_owned() }
    }

    pub fn workers([singular, plural]: [&'static str; 2]) -> Self {
        Self::Workers { singular: singular.into(), plural: plural.into() }
    }
}

impl OpenProblems {
    pub fn contains(&self, case: &CaseId) -> bool {
        self.cases.contains_key(case)
    }

    pub fn get(&self, case: &CaseId) -> Option<&OpenCase> {
        self.cases.get(case)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&CaseId, &OpenCase)> {
        self.cases.iter()
    }

    /// Returns the event to record.
    pub(crate) fn apply<'a>(&mut self, command: &'a ProblemCommand) -> Option<&'a NewEvent> {
        let mut has_changed = false;
        let event = match command {
            ProblemCommand::Open { problem, headline, cases, event } => {
                for (worker, facts) in cases {
                    let id = (Arc::clone(problem), *worker);
                    let old = self.cases.get(&id).map(|old| &old.facts);
                    let mut new = facts.clone();
                    // Only `ForgetServices` takes a service out, once it has worked for a while.
                    new.services.extend(old.iter().flat_map(|old| &old.services).cloned());
                    has_changed |=
                        old.is_none_or(|old| (old.occurred_ms, &old.services) != (new.occurred_ms, &new.services));
                    self.cases.insert(id, OpenCase { headline: Arc::clone(headline), facts: new });
                }
                Some(event)
            }
            ProblemCommand::Close { problem, cases, event } => {
                for &worker in cases {
                    has_changed |= self.cases.remove(&(Arc::clone(problem), worker)).is_some();
                }
                event.as_ref()
            }
            ProblemCommand::ForgetServices { problem, services } => {
                for (worker, service) in services {
                    if let Some(case) = self.cases.get_mut(&(Arc::clone(problem), *worker)) {
                        case.facts.services.remove(service);
                    }
                }
                None
            }
        };
        event.filter(|_| has_changed)
    }
}
