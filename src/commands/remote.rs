//! What every command shares that asks the API.

use crate::args::{Globals, Reading};
use crate::client;
use crate::error::Failed;
use crate::output::{self, Format};
use longshore_api::{Consistency, ReadQuery};

/// The API and how its answers are printed.
pub(crate) struct Remote {
    pub(crate) api: longshore_api::Client,
    pub(crate) format: Format,
}

impl Remote {
    /// The API that the global options name.
    pub(crate) async fn new(globals: &Globals) -> anyhow::Result<Self> {
        Ok(Self { api: client::control(globals).await?, format: globals.format() })
    }

    /// Awaits a read, and says when its answer may be stale or `--local` would help.
    pub(crate) async fn fetch<T>(
        &self,
        call: impl IntoFuture<Output = Result<T, longshore_api::Error>>,
        reading: Reading,
    ) -> anyhow::Result<T> {
        let answer = call.await.map_err(|error| advise_local(error.into()))?;
        if reading.local {
            output::say("what this control node knows, which may be old:");
        }
        Ok(answer)
    }

    /// Whether tables show all their columns.
    pub(crate) fn wide(&self) -> bool {
        self.format == Format::Wide
    }

    /// Prints a value as JSON if wanted, else as `table` does.
    pub(crate) fn print<T: serde::Serialize>(
        &self,
        value: &T,
        table: impl FnOnce(&T) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.format == Format::Json { output::json(value) } else { table(value) }
    }
}

impl From<Reading> for Consistency {
    fn from(reading: Reading) -> Self {
        if reading.local { Self::Local } else { Self::Linearizable }
    }
}

impl From<Reading> for ReadQuery {
    fn from(reading: Reading) -> Self {
        Self { consistency: reading.into() }
    }
}

/// Says how to read without a majority, if that is what was missing.
pub(super) fn advise_local(error: anyhow::Error) -> anyhow::Error {
    let failed = Failed::of(&error).filter(|failed| failed.is_temporary() && failed.outcome().is_some());
    let advised = failed.map(|failed| failed.with_advice("--local shows what this control node knows"));
    advised.map_or(error, Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Exit;
    use longshore_wire::{Code, Failure};

    #[test]
    fn without_a_majority_local_is_advised() {
        let advised = |failed: Failed| advise_local(failed.into()).to_string();
        let no_quorum = Failed::from(Failure::new(Code::NoQuorum, "no leader"));
        assert_eq!(advised(no_quorum), "no leader; --local shows what this control node knows");
        assert_eq!(advised(Failed::new(Exit::Unreachable, "no answer")), "no answer");
    }
}
