//! Why a change of a task has failed on its worker. Events store this type.

use super::tasks::Task;
use longshore_wire::deployment::Phase;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Display};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChangeFailure {
    AfterCatchUp {
        version: u32,
        reason: String,
    },
    /// The worker's reason for refusing an adoption.
    Refused(String),
    CannotPrepare {
        version: u32,
        reason: Option<String>,
    },
    /// The worker has returned to the project that was started by hand.
    AdoptionUndone {
        reason: Option<String>,
    },
    RolledBack {
        from: u32,
        to: u32,
        reason: Option<String>,
    },
}

impl Task {
    /// Like `Verdicts::change_failure`, but includes a failed catch-up from which the task has recovered.
    pub(crate) fn recorded_change_failure(&self) -> Option<ChangeFailure> {
        let version = self.version;
        let Some(change) = self.change() else {
            let failure = self.deployment.as_ref()?.catch_up.as_ref()?.failure.as_ref()?;
            return Some(ChangeFailure::AfterCatchUp { version, reason: failure.to_string() });
        };
        let reason = change.reason.as_ref().map(ToString::to_string);
        Some(match change.phase {
            Phase::PrepareFailed if let Some(refusal) = &self.deployment_status()?.refusal => {
                ChangeFailure::Refused(refusal.clone())
            }
            Phase::PrepareFailed => ChangeFailure::CannotPrepare { version, reason },
            Phase::RolledBack if self.is_hand_run() => ChangeFailure::AdoptionUndone { reason },
            Phase::RolledBack => ChangeFailure::RolledBack { from: version, to: self.running_version(), reason },
            _ => return None,
        })
    }
}

impl Display for ChangeFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (prefix, reason) = match self {
            Self::Refused(refusal) => return f.write_str(refusal),
            Self::AfterCatchUp { version, reason } => {
                return write!(f, "failed after it caught up to version {version}: {reason}");
            }
            Self::CannotPrepare { version, reason } => (format!("cannot prepare version {version}:"), reason),
            Self::AdoptionUndone { reason } => ("rolled back because".to_owned(), reason),
            Self::RolledBack { from, to, reason } if from == to => {
                ("rolled back because the change failed:".to_owned(), reason)
            }
            Self::RolledBack { from, to, reason } => {
                (format!("rolled back to version {to} because version {from} failed:"), reason)
            }
        };
        write!(f, "{prefix} {}", reason.as_deref().unwrap_or("no reason was reported"))
    }
}
