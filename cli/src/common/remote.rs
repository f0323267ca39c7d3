//! The state and helpers shared by all commands that call the API.

use crate::args::{Globals, ReadOptions};
use crate::client;
use crate::error::CliError;
use crate::output::{self, Format};
use longshore_api::{Consent, Consistency, Danger, ReadQuery};

/// An API client for a control node, with the output format in which commands print its responses.
#[derive(Clone)]
pub struct Remote {
    pub api: longshore_api::Client,
    pub format: Format,
    /// `--timeout`, unless it is the default.
    pub explicit_timeout: Option<std::time::Duration>,
}

impl Remote {
    /// Builds the client that the global options select.
    pub async fn new(globals: &Globals) -> anyhow::Result<Self> {
        Ok(Self {
            api: client::control_client(globals).await?,
            format: globals.format(),
            explicit_timeout: globals.explicit_timeout,
        })
    }

    /// Returns a remote whose requests carry this consent, if its flag is given.
    #[must_use]
    pub fn consenting(&self, consent: Consent, is_given: bool) -> Self {
        Self { api: self.api.with_consents(self.api.consents().with(consent, is_given)), ..self.clone() }
    }

    /// Handles the dangers that a dry run has named like a refusal, so that a command of several steps stops before the
    /// first. Returns a remote whose requests accept them.
    pub async fn confirm(&self, dangers: &[Danger]) -> anyhow::Result<Self> {
        if let Err(refusal) = self.api.consents().check(dangers.iter().cloned())
            && !output::accept_dangers(refusal.clone()).await
        {
            return Err(CliError::from(&refusal).into());
        }
        Ok(Self { api: self.api.with_consents(self.api.consents().accepting(dangers)), ..self.clone() })
    }

    /// Awaits a read request. Notes that a `--local` result may be stale, and suggests `--local` if there is no quorum.
    pub async fn fetch<T>(
        &self,
        call: impl IntoFuture<Output = Result<T, longshore_api::Error>>,
        reading: ReadOptions,
    ) -> anyhow::Result<T> {
        let response = call.await.map_err(|error| advise_local(error.into()))?;
        if reading.local {
            output::message("showing this control node's local state, which may be stale:");
        }
        Ok(response)
    }

    /// Whether tables show all their columns.
    pub fn wide(&self) -> bool {
        self.format == Format::Wide
    }

    /// Prints a value as JSON with `-o json`, and otherwise with `print_text`.
    pub fn print<T: serde::Serialize>(
        &self,
        value: &T,
        print_text: impl FnOnce(&T) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.format == Format::Json { output::json(value) } else { print_text(value) }
    }
}

impl From<ReadOptions> for Consistency {
    fn from(reading: ReadOptions) -> Self {
        if reading.local { Self::Local } else { Self::Linearizable }
    }
}

impl From<ReadOptions> for ReadQuery {
    fn from(reading: ReadOptions) -> Self {
        Self { consistency: reading.into() }
    }
}

/// Adds a hint about `--local` if the API responded with a temporary error, such as a lost quorum.
pub(crate) fn advise_local(error: anyhow::Error) -> anyhow::Error {
    match CliError::from_anyhow(&error) {
        Some(failure) if failure.is_temporary() && failure.outcome().is_some() => {
            failure.with_advice("--local reads this control node's local state").into()
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Exit;
    use longshore_wire::{Code, Failure};

    #[test]
    fn no_quorum_error_suggests_local() {
        let advised = |error: CliError| advise_local(error.into()).to_string();
        let no_quorum = CliError::from(Failure::new(Code::NoQuorum, "no leader"));
        assert_eq!(advised(no_quorum), "no leader; --local reads this control node's local state");
        assert_eq!(advised(CliError::new(Exit::Unreachable, "no response")), "no response");
    }
}
