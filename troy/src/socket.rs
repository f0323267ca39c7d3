//! The client of the task's app socket (docs/apps.md): keys, readiness, requests.

mod topics;

pub(crate) use topics::{Assignment, Lines, Offset, is_invalid};

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::{IF_MATCH, IF_NONE_MATCH};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The worker itself answers within 40 s.
const DEADLINE: Duration = Duration::from_secs(45);
/// Tasks outlive their worker. A restarted worker opens the socket again within this time.
const WORKER_RESTART: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);
/// Less than the time after which the worker closes an idle connection.
const IDLE: Duration = Duration::from_secs(2);

pub(crate) struct AppSocket {
    client: Client,
    /// The log index in the last answer.
    index: Cell<Option<u64>>,
}

/// What the task's state shows.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Losses {
    /// Events that were not delivered.
    pub(crate) dropped: u64,
    /// Messages that could not be decoded, and events on which a pipeline has failed.
    pub(crate) invalid: u64,
}

/// Makes all attempts of a write take effect at most once. It must be made right after a read.
#[derive(Clone, Copy)]
pub(crate) struct WriteId(u64, Option<u64>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// What the worker's control node knows.
    Local,
    /// Includes every write that was acknowledged before.
    Strict,
    /// The same if the cluster answers, and else what the worker has last known.
    Cached,
}

impl Consistency {
    fn query(self) -> [(&'static str, &'static str); 1] {
        let name = match self {
            Self::Local => "local",
            Self::Strict => "linearizable",
            Self::Cached => "cached",
        };
        [("consistency", name)]
    }
}

pub(crate) struct Entry {
    pub(crate) value: Vec<u8>,
    revision: u64,
}

#[derive(Deserialize)]
pub(crate) struct Page {
    pub(crate) entries: Vec<Listed>,
    pub(crate) more: bool,
}

#[derive(Deserialize)]
pub(crate) struct Listed {
    pub(crate) key: String,
    value: String,
    encoding: String,
}

impl Listed {
    pub(crate) fn value(&self) -> Result<Vec<u8>> {
        Ok(if self.encoding == "base64" { BASE64_STANDARD.decode(&self.value)? } else { self.value.clone().into() })
    }
}

#[derive(Debug, Deserialize)]
struct Problem {
    #[serde(skip)]
    status: StatusCode,
    #[serde(skip)]
    stale: Option<u64>,
    code: String,
    detail: String,
    outcome: Option<String>,
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_unknown = self.outcome.as_deref() == Some("unknown");
        write!(out, "{}{}", self.detail, if is_unknown { " (outcome unknown)" } else { "" })
    }
}

impl std::error::Error for Problem {}

/// Whether the worker or the cluster is to blame, so that the same request can succeed later.
pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    error.is::<tokio::time::error::Elapsed>()
        || error.is::<reqwest::Error>()
        || error.downcast_ref().is_some_and(|it: &Problem| it.status.is_server_error())
}

/// Whether the worker has answered that it does not reach the cluster.
pub(crate) fn is_offline(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|it: &Problem| it.code == "not_connected")
}

/// The age in seconds of an answer that is the worker's last known one.
fn stale(response: &Response) -> Option<u64> {
    response.headers().get("x-longshore-stale")?.to_str().ok()?.parse().ok()
}

#[derive(Deserialize)]
struct AppRequest {
    id: String,
    name: String,
}

impl AppSocket {
    pub(crate) fn open() -> Result<Self> {
        let outside = "this works only in a cluster, and LONGSHORE_SOCKET is not set; try `longshore dev DIR`";
        let path = PathBuf::from(std::env::var_os("LONGSHORE_SOCKET").context(outside)?);
        let client = Client::builder().unix_socket(path).no_proxy().tls_built_in_root_certs(false);
        Ok(Self { client: client.timeout(DEADLINE).pool_idle_timeout(IDLE).build()?, index: Cell::default() })
    }

    pub(crate) async fn ready(&self) -> Result<()> {
        self.send(self.client.post("http://app/v1/ready")).await??;
        Ok(())
    }

    pub(crate) async fn report(&self, losses: Losses) -> Result<()> {
        self.send(self.client.put("http://app/v1/losses").json(&losses)).await??;
        Ok(())
    }

    /// The time until SIGKILL, if the worker plans one.
    pub(crate) async fn time_left(&self) -> Result<Option<Duration>> {
        let answer: serde_json::Value = self.send(self.client.get("http://app/v1/deadline")).await??.json().await?;
        Ok(answer["kill_in_ms"].as_u64().map(Duration::from_millis))
    }

    pub(crate) fn write_id(&self) -> WriteId {
        WriteId(RandomState::new().hash_one(()), self.index.get())
    }

    /// Waits a while for a request to the app, and answers it by its name.
    pub(crate) async fn answer(&self, answer: impl Fn(&str) -> Result<String, String>) -> Result<()> {
        let response = self.send(self.client.get("http://app/v1/requests")).await??;
        if response.status() != StatusCode::NO_CONTENT {
            let AppRequest { id, name } = response.json().await?;
            let answer = answer(&name);
            let url = format!("http://app/v1/requests/{id}/reply?failed={}", answer.is_err());
            self.send(self.client.post(url).body(answer.unwrap_or_else(|why| why))).await??;
        }
        Ok(())
    }

    /// The entry, and the answer's age in seconds if it is stale.
    pub(crate) async fn get(&self, key: &str, consistency: Consistency) -> Result<(Option<Entry>, Option<u64>)> {
        let response = match self.send(self.request(Method::GET, key)?.query(&consistency.query())).await? {
            // A task that the cluster does not know has the same code.
            Err(problem) if problem.code == "not_found" && problem.detail.contains("no key") => {
                return Ok((None, problem.stale));
            }
            answer => answer?,
        };
        let revision = response.headers().get("x-longshore-revision").context("the answer has no revision")?;
        let (revision, stale) = (revision.to_str()?.parse()?, stale(&response));
        Ok((Some(Entry { revision, value: response.bytes().await?.into() }), stale))
    }

    pub(crate) async fn put(&self, key: &str, value: Vec<u8>) -> Result<()> {
        self.send(self.request(Method::PUT, key)?.body(value)).await??;
        Ok(())
    }

    /// Writes or deletes a key if it is still as it was read. Says whether it was.
    pub(crate) async fn replace(
        &self,
        key: &str,
        old: Option<&Entry>,
        new: Option<Vec<u8>>,
        id: WriteId,
    ) -> Result<bool> {
        let request = match new {
            Some(value) => self.request(Method::PUT, key)?.body(value),
            None if old.is_none() => return Ok(true),
            None => self.request(Method::DELETE, key)?,
        };
        let request = match old {
            Some(old) => request.header(IF_MATCH, old.revision),
            None => request.header(IF_NONE_MATCH, "*"),
        };
        let request = match id {
            WriteId(id, Some(since)) => {
                // Hexadecimal digits are valid in a ULID.
                request.header("x-longshore-request-id", format!("{id:026X}")).header("x-longshore-since", since)
            }
            WriteId(_, None) => request,
        };
        match self.send(request).await? {
            Ok(_) => Ok(true),
            Err(problem) if problem.code == "conflict" => Ok(false),
            Err(problem) => Err(problem.into()),
        }
    }

    pub(crate) async fn list(&self, prefix: &str, after: &str, consistency: Consistency) -> Result<Page> {
        let request = self.client.get("http://app/v1/kv").query(&[("prefix", prefix), ("after", after)]);
        Ok(self.send(request.query(&consistency.query())).await??.json().await?)
    }

    fn request(&self, method: Method, key: &str) -> Result<RequestBuilder> {
        ensure!(!matches!(key, "" | "." | ".."), "'{key}' cannot be a key");
        Ok(self.client.request(method, format!("http://app/v1/kv/{}", utf8_percent_encode(key, NON_ALPHANUMERIC))))
    }

    /// Repeats only what has surely not reached the worker.
    async fn send(&self, request: RequestBuilder) -> Result<Result<Response, Problem>> {
        let start = Instant::now();
        let response = loop {
            match request.try_clone().context("the request to the worker is not valid")?.send().await {
                Ok(response) => break response,
                Err(error) if error.is_connect() && start.elapsed() < WORKER_RESTART => tokio::time::sleep(RETRY).await,
                Err(error) if error.is_connect() => return Err(error.without_url()).context("cannot reach the worker"),
                Err(error) => return Err(error.without_url()).context("no answer from the worker (outcome unknown)"),
            }
        };
        self.index.set(response.headers().get("x-longshore-index").and_then(|index| index.to_str().ok()?.parse().ok()));
        let status = response.status();
        if status.is_success() {
            return Ok(Ok(response));
        }
        let stale = stale(&response);
        let problem = serde_json::from_slice(&response.bytes().await?);
        Ok(Err(Problem { status, stale, ..problem.with_context(|| format!("the worker has answered {status}"))? }))
    }
}
