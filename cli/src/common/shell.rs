//! Connects this terminal, or the standard streams, to a remote command.

mod escape;
pub(crate) mod terminal;

use crate::common::remote::Remote;
use crate::common::streams::start_session;
use crate::common::streams::stream_error;
use crate::error::{CliError, Exit};
use crate::output;
use anyhow::Context as _;
use escape::EscapeFilter;
use futures_util::future::{OptionFuture, select_all};
use longshore_api::{Raw, Route};
use longshore_transport::{MessageReader, MessageWriter, Session};
use longshore_wire::client::UPGRADE_PROTOCOL;
use longshore_wire::shell::{ShellInput, ShellOutput, ShellRequest, Terminal};
use longshore_wire::{class, encode};
use std::future::pending;
use std::io::{self, ErrorKind, IsTerminal as _};
use terminal::RawMode;
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

const INPUT_CHUNK_BYTES: usize = 16 * 1024;
/// Input is read ahead by this many chunks, so that the escape sequence is seen while the connection hangs.
const INPUT_QUEUE_CAPACITY: usize = 256;

/// Describes the terminal for `--tty`, or says that there is none.
pub(crate) fn requested_terminal() -> Option<Terminal> {
    let terminal = terminal::describe();
    if terminal.is_none() {
        output::message("standard input is not a terminal, so the command gets pipes instead");
    }
    terminal
}

/// Runs a remote command. Succeeds only if the worker reports the exit code 0.
pub(crate) async fn run(
    remote: &Remote,
    route: Route<1, (), (), Raw>,
    target: &str,
    request: &ShellRequest,
) -> anyhow::Result<()> {
    request.validate().map_err(|failure| CliError::usage(failure.message))?;
    if request.terminal.is_some() && !io::stdout().is_terminal() {
        output::message(
            "warning: the output is redirected, but passes through a terminal, which turns LF into CRLF and mixes in standard error; for the exact bytes, name the command and omit -t",
        );
    }
    let session = connect(remote, route, target).await?;
    let start_error = |failure| stream_error(&session, &failure);
    let mut stream = session.open(class::SHELL, encode(request)).await.map_err(start_error)?;
    let (mut reader, mut writer) = stream.messages();
    // Until the worker has accepted, Ctrl-C works as usual and no input is consumed.
    let first: ShellOutput = reader.recv().await.map_err(start_error)?;
    anyhow::ensure!(first == ShellOutput::Started, "the worker did not confirm the start of the command");

    // With pipes there is nothing to restore, and a handler would defeat `nohup`.
    let terminated = OptionFuture::from(request.terminal.is_some().then(termination_signal).transpose()?);
    let raw_mode = if request.terminal.is_some() { Some(RawMode::enter()?) } else { None };
    let escape = raw_mode.is_some().then(EscapeFilter::default);
    let (queue, queued) = mpsc::channel(INPUT_QUEUE_CAPACITY);
    let result = tokio::select! {
        code = write_output(&session, &mut reader) => code,
        Err(error) = read_input(&queue, escape) => Err(error),
        Err(error) = watch_window_size(&queue), if raw_mode.is_some() => Err(error),
        never = send_input(queued, &mut writer) => match never {},
        Some(kind) = terminated => Err(signal_exit(kind).into()),
    };
    if let Some(raw_mode) = raw_mode
        && result.is_err()
    {
        raw_mode.leave_and_reset_screen();
    }
    match result? {
        0 => Ok(()),
        code => Err(CliError::with_code(code).into()),
    }
}

/// Opens the session for one command.
pub(crate) async fn connect(
    remote: &Remote,
    route: Route<1, (), (), Raw>,
    target: &str,
) -> Result<Session, longshore_api::Error> {
    let call = remote.api.call(route, [target]).header("connection", "upgrade").header("upgrade", UPGRADE_PROTOCOL);
    Ok(start_session(call.send().await?.upgrade().await?))
}

/// Prints the command's output, and returns its exit code.
async fn write_output(session: &Session, reader: &mut MessageReader<'_, ShellOutput>) -> anyhow::Result<u8> {
    let lost =
        |failure| stream_error(session, &failure).with_advice("the command gets SIGHUP, and its exit code is unknown");
    loop {
        let written = match reader.recv().await.map_err(lost)? {
            ShellOutput::Started => Ok(()),
            ShellOutput::Stdout(bytes) => output::write_async(output::stdout, bytes).await,
            ShellOutput::Stderr(bytes) => output::write_async(output::stderr, bytes).await,
            ShellOutput::Exit(code) => return Ok(code),
        };
        match written {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Err(signal_exit(SignalKind::pipe()).into()),
            written => written.context("cannot write the command's output")?,
        }
    }
}

/// Queues standard input. `escape` is set for a terminal, whose end is a hangup rather than the end of the input.
async fn read_input(queue: &mpsc::Sender<ShellInput>, mut escape: Option<EscapeFilter>) -> anyhow::Result<!> {
    let disconnected = || CliError::new(Exit::Unreachable, "disconnected; the command gets SIGHUP");
    let mut stdin = output::async_stdin();
    let mut buffer = vec![0; INPUT_CHUNK_BYTES];
    loop {
        let count = stdin.read(&mut buffer).await.context("cannot read standard input")?;
        let bytes = match &mut escape {
            Some(_) if count == 0 => return Err(disconnected().into()),
            Some(escape) => escape.filter(&buffer[..count]).ok_or_else(disconnected)?,
            None if count == 0 => break,
            None => buffer[..count].to_vec(),
        };
        queue.send(ShellInput::Stdin(bytes)).await?;
    }
    queue.send(ShellInput::Eof).await?;
    pending().await
}

/// Queues the window size after each change, and once at the start, because it may have changed while connecting.
async fn watch_window_size(queue: &mpsc::Sender<ShellInput>) -> anyhow::Result<!> {
    let mut changes = signal(SignalKind::window_change())?;
    loop {
        queue.send(ShellInput::Resize(terminal::window_size())).await?;
        changes.recv().await;
    }
}

/// Sends queued input. The reading side reports a broken stream.
async fn send_input(mut queued: mpsc::Receiver<ShellInput>, writer: &mut MessageWriter<'_, ShellInput>) -> ! {
    while let Some(input) = queued.recv().await {
        if writer.send(&input).await.is_err() {
            break;
        }
    }
    pending().await
}

/// Handles the signals that would end this process with the terminal in raw mode. Resolves to the first that arrives.
fn termination_signal() -> io::Result<impl Future<Output = SignalKind>> {
    let mut arrivals = Vec::new();
    for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()] {
        let mut handler = signal(kind)?;
        arrivals.push(Box::pin(async move {
            handler.recv().await;
            kind
        }));
    }
    Ok(async { select_all(arrivals).await.0 })
}

/// Exits with the code that a shell reports for a process that died of this signal.
fn signal_exit(kind: SignalKind) -> CliError {
    CliError::with_code(u8::try_from(128 + kind.as_raw_value()).unwrap_or(u8::MAX))
}
