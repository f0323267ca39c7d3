//! Fetches the ID token of a job in GitHub Actions.

use crate::error::{CliError, Exit};
use axum::http::{Request, header};
use longshore_http::client::{self, Url};
use longshore_transport::{ClientTls, ClientTlsOptions, DialOptions, Proxy};
use serde_json::Value;
use std::env;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// A job's access to its ID token.
pub(super) struct Job {
    url: String,
    bearer: String,
}

impl Job {
    /// Returns `None` outside of GitHub Actions.
    pub(super) fn from_environment() -> Result<Option<Self>, CliError> {
        match (variable("ACTIONS_ID_TOKEN_REQUEST_URL"), variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")) {
            (Some(url), Some(bearer)) => Ok(Some(Self { url, bearer })),
            _ if variable("GITHUB_ACTIONS").is_some() => Err(CliError::usage(
                "this job has no ID token; add `id-token: write` to its `permissions`. A pull request from a fork gets none",
            )),
            _ => Ok(None),
        }
    }

    pub(super) async fn id_token(&self, audience: &str, timeout: Duration) -> anyhow::Result<String> {
        let separator = if self.url.contains('?') { '&' } else { '?' };
        let url = format!("{}{separator}{}", self.url, serde_urlencoded::to_string([("audience", audience)])?);
        let options = DialOptions::new(ClientTls::new(ClientTlsOptions::default())?);
        let fetch = async {
            let url = Url::parse(&url)?;
            let options = DialOptions { proxy: proxy().filter(|_| url.is_tls), ..options };
            let request = Request::builder().header(header::AUTHORIZATION, format!("Bearer {}", self.bearer));
            let response = client::send(&options, &url, request, Vec::new()).await?;
            let status = response.status;
            let body: Value = serde_json::from_slice(&response.bytes(MAX_RESPONSE_BYTES).await?).unwrap_or_default();
            body["value"].as_str().map(str::to_owned).ok_or_else(|| client::describe_status(status))
        };
        let result = tokio::time::timeout(timeout, fetch).await.unwrap_or_else(|_| Err("no response".to_owned()));
        let failed = |reason| CliError::new(Exit::Unreachable, format!("cannot get the job's ID token: {reason}"));
        Ok(result.map_err(failed)?)
    }
}

/// The proxy of a self-hosted runner.
fn proxy() -> Option<Proxy> {
    let either_case = |name: &str| variable(&name.to_ascii_lowercase()).or_else(|| variable(name));
    Proxy::new(&either_case("HTTPS_PROXY")?, &either_case("NO_PROXY").unwrap_or_default())
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
