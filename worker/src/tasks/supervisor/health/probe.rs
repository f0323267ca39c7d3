//! Executes a single HTTP, TCP or command probe of a health check.

use super::format_millis;
use crate::tasks::guard::check;
use crate::tasks::guard::check::{CheckJob, CheckResult};
use crate::tasks::setup::Context;
use crate::tasks::setup::spawn::{health_check_launch_spec, render_templates};
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::header::{ACCEPT, CONNECTION, HOST, USER_AGENT};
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

/// The result of a probe. The inner error means that the task failed the check. The outer error means that the
/// worker could not run the probe, and says nothing about the task's health.
type ProbeResult<T = ()> = io::Result<Result<T, String>>;

/// A probe whose templates have been rendered.
pub(super) enum PreparedProbe {
    /// An HTTP GET request to this URL.
    Http(String),
    /// A TCP connection to this address.
    Tcp(String),
    /// A command. `name` identifies it in messages, which omit its output if the task has secrets.
    Command { name: String, job: Box<CheckJob>, include_output: bool },
}

impl PreparedProbe {
    /// Renders the probe's templates. Blocks.
    pub(super) fn new(check: &HealthCheck, spec: &TaskSpec, context: &Context) -> io::Result<Self> {
        // Render only what the check needs, so that another template's missing label or secret cannot stop the checks.
        let mut reduced = spec.clone();
        reduced.settings.entry.clear();
        reduced.settings.files.clear();
        reduced.settings.serves.clear();
        let is_command = matches!(check.probe, Probe::Command(_));
        if !is_command || reduced.settings.env.is_empty() {
            reduced.settings.env.clear();
            reduced.secrets.clear();
        }
        let is_plain = reduced.settings.env.is_empty() && !check.probe.texts().iter().any(|text| is_template(text));
        let Rendered { probe, env, .. } = if is_plain {
            Rendered::default()
        } else {
            render_templates(&reduced, context).map_err(io::Error::other)?
        };
        let resolve = |text: &String| probe.get(text).unwrap_or(text).clone();
        Ok(match &check.probe {
            Probe::Http(url) => Self::Http(resolve(url)),
            Probe::Tcp(address) => Self::Tcp(resolve(address)),
            Probe::Command(argv) => {
                let (launch, container) = health_check_launch_spec(spec, context, argv.iter().map(resolve).collect())?;
                let job = Box::new(CheckJob { launch, variables: env, container, timeout_ms: check.timeout_ms });
                // The output appears in reports and events, so it is omitted if it could contain a secret.
                let include_output = spec.secrets.is_empty();
                Self::Command { name: argv.first().map(resolve).unwrap_or_default(), job, include_output }
            }
        })
    }

    /// Runs the probe once, within the given timeout.
    pub(super) async fn run(&self, timeout_ms: u64) -> ProbeResult {
        let (label, result) = match self {
            Self::Http(url) => (format!("GET {url}"), with_timeout(timeout_ms, get(url)).await?),
            Self::Tcp(address) => {
                (format!("TCP {address}"), with_timeout(timeout_ms, connect(address)).await?.map(drop))
            }
            Self::Command { name, job, include_output } => {
                let CheckResult { code, last_line } = check::run(job).await?;
                let output =
                    if *include_output && !last_line.is_empty() { format!(": {last_line}") } else { String::new() };
                let result = match code {
                    Some(0) => Ok(()),
                    Some(code) => Err(format!("exit code {code}{output}")),
                    None => Err(format!("killed after {}{output}", format_millis(timeout_ms))),
                };
                (name.clone(), result)
            }
        };
        Ok(result.map_err(|reason| format!("{label}: {reason}")))
    }
}

async fn with_timeout<T>(timeout_ms: u64, attempt: impl Future<Output = ProbeResult<T>>) -> ProbeResult<T> {
    let result = timeout(Duration::from_millis(timeout_ms), attempt).await;
    result.unwrap_or_else(|_| Ok(Err(format!("no response within {}", format_millis(timeout_ms)))))
}

async fn connect(address: &str) -> ProbeResult<TcpStream> {
    if let Err(reason) = check_address(address) {
        return Ok(Err(reason.to_string()));
    }
    match TcpStream::connect(address).await {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)) => {
            Err(error)
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(Err("connection refused".to_owned())),
        connected => Ok(connected.map_err(|error| error.to_string())),
    }
}

/// Sends an HTTP GET request. The check passes on a 2xx or 3xx status.
async fn get(url: &str) -> ProbeResult {
    let (uri, address) = match http_target(url) {
        Ok(target) => target,
        Err(reason) => return Ok(Err(reason.to_string())),
    };
    let request =
        Request::get(format!("{}{}", uri.path(), uri.query().map(|query| format!("?{query}")).unwrap_or_default()))
            .header(HOST, uri.authority().map_or("", |authority| authority.as_str()))
            .header(USER_AGENT, "longshore-health")
            // Some frameworks answer 406 or 400 to a request without this header.
            .header(ACCEPT, "*/*")
            .header(CONNECTION, "close")
            .body(String::new())
            .map_err(io::Error::other)?;
    Ok(match connect(&address).await? {
        Ok(stream) => match request_status(stream, request).await {
            Ok(200..400) => Ok(()),
            Ok(status) => Err(format!("status {status}")),
            Err(error) => Err(error.to_string()),
        },
        Err(reason) => Err(reason),
    })
}

async fn request_status(stream: TcpStream, request: Request<String>) -> hyper::Result<u16> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn http_probe_accepts_any_media_type() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/health", listener.local_addr().unwrap());
        let serve = async {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            head
        };
        let (result, head) = tokio::join!(get(&url), serve);
        assert_eq!(result.unwrap(), Ok(()));
        assert!(head.contains("accept: */*\r\n"), "{head}");
    }
}
