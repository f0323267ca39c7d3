//! Executes a single HTTP, TCP or command probe of a health check.

use super::duration;
use crate::tasks::Context;
use crate::tasks::guard::check::{self, Ended, Job};
use crate::tasks::spawn::{check_plan, rendered};
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use longshore_archive::template::Rendered;
use longshore_archive::{check_address, http_target};
use longshore_wire::app::is_template;
use longshore_wire::health::{HealthCheck, Probe};
use longshore_wire::task::TaskSpec;
use rustix::io::Errno;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The inner error means that the task failed the check. The outer error is the worker's, and says nothing about the
/// task's health.
type Attempt<T = ()> = io::Result<Result<T, String>>;

/// A probe whose templates have been rendered.
pub(super) enum Prepared {
    Http(String),
    Tcp(String),
    Command { name: String, job: Box<Job>, may_quote: bool },
}

impl Prepared {
    /// Renders the probe's templates. Blocks.
    pub(super) fn new(check: &HealthCheck, spec: &TaskSpec, context: &Context) -> io::Result<Self> {
        // Render only what the check needs, so that another template's missing label or secret cannot stop the checks.
        let mut needed = spec.clone();
        needed.settings.entry.clear();
        needed.settings.files.clear();
        let is_command = matches!(check.probe, Probe::Command(_));
        if !is_command || needed.settings.env.is_empty() {
            needed.settings.env.clear();
            needed.secrets.clear();
        }
        let is_plain = needed.settings.env.is_empty() && !check.probe.texts().iter().any(|text| is_template(text));
        let Rendered { probe, env, .. } =
            if is_plain { Rendered::default() } else { rendered(&needed, context).map_err(io::Error::other)? };
        let fill = |text: &String| probe.get(text).unwrap_or(text).clone();
        Ok(match &check.probe {
            Probe::Http(url) => Self::Http(fill(url)),
            Probe::Tcp(address) => Self::Tcp(fill(address)),
            Probe::Command(words) => {
                let (launch, container) = check_plan(spec, context, words.iter().map(fill).collect())?;
                let job = Box::new(Job { launch, variables: env, container, timeout_ms: check.timeout_ms });
                // The output appears in reports and events, so it is omitted if it could contain a secret.
                let may_quote = spec.secrets.is_empty();
                Self::Command { name: words.first().map(fill).unwrap_or_default(), job, may_quote }
            }
        })
    }

    pub(super) async fn run(&self, timeout_ms: u64) -> Attempt {
        let (what, result) = match self {
            Self::Http(url) => (format!("GET {url}"), within(timeout_ms, get(url)).await?),
            Self::Tcp(address) => (format!("TCP {address}"), within(timeout_ms, connect(address)).await?.map(drop)),
            Self::Command { name, job, may_quote } => {
                let Ended { code, last_line } = check::run(job).await?;
                let said = if *may_quote && !last_line.is_empty() { format!(": {last_line}") } else { String::new() };
                let result = match code {
                    Some(0) => Ok(()),
                    Some(code) => Err(format!("exit code {code}{said}")),
                    None => Err(format!("killed after {}{said}", duration(timeout_ms))),
                };
                (name.clone(), result)
            }
        };
        Ok(result.map_err(|why| format!("{what}: {why}")))
    }
}

async fn within<T>(timeout_ms: u64, attempt: impl Future<Output = Attempt<T>>) -> Attempt<T> {
    let result = timeout(Duration::from_millis(timeout_ms), attempt).await;
    result.unwrap_or_else(|_| Ok(Err(format!("no response within {}", duration(timeout_ms)))))
}

async fn connect(address: &str) -> Attempt<TcpStream> {
    if let Err(why) = check_address(address) {
        return Ok(Err(why));
    }
    match TcpStream::connect(address).await {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)) => {
            Err(error)
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(Err("connection refused".to_owned())),
        connected => Ok(connected.map_err(|error| error.to_string())),
    }
}

async fn get(url: &str) -> Attempt {
    let (uri, address) = match http_target(url) {
        Ok(target) => target,
        Err(why) => return Ok(Err(why)),
    };
    let request =
        Request::get(format!("{}{}", uri.path(), uri.query().map(|query| format!("?{query}")).unwrap_or_default()))
            .header(HOST, uri.authority().map_or("", |authority| authority.as_str()))
            .header(USER_AGENT, "longshore-health")
            .header(CONNECTION, "close")
            .body(String::new())
            .map_err(io::Error::other)?;
    Ok(match connect(&address).await? {
        Ok(stream) => match status(stream, request).await {
            Ok(200..400) => Ok(()),
            Ok(status) => Err(format!("status {status}")),
            Err(error) => Err(error.to_string()),
        },
        Err(why) => Err(why),
    })
}

async fn status(stream: TcpStream, request: Request<String>) -> hyper::Result<u16> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        let status = response.status().as_u16();
        // Read the whole body, because many servers log an error if the client disconnects early.
        let mut body = response.into_body();
        while body.frame().await.transpose()?.is_some() {}
        Ok(status)
    };
    tokio::join!(exchange, connection).0
}
