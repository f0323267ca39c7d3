//! `query`: runs one pipeline between standard input and standard output.

use crate::engine::TICK_INTERVAL;
use crate::event::{Event, EventId, Port};
use crate::format::{Decoder, Format, NamedConfig};
use crate::hub::READ_BUFFER_BYTES;
use crate::log::log_line;
use crate::pipeline::{Pipeline, PipelineOutputs};
use crate::prelude::*;
use crate::troy::format_error;
use anyhow::{Context as _, Result, ensure};
use std::io::{BufWriter, StdoutLock, Write, stdout};
use std::rc::Rc;
use tokio::io::{AsyncReadExt, stdin};
use tremor_common::time::nanotime;
use tremor_script::ast::Query;

/// The state of the `query` command, which feeds lines from standard input through one pipeline.
struct QueryRunner {
    pipeline: Pipeline,
    /// The index of the pipeline input that receives the events.
    input: usize,
    /// The step of the simulated clock in nanoseconds per event, or `None` for the wall clock.
    clock: Option<u64>,
    decoder: Decoder,
    /// The origin URI that is attached to each input event.
    origin: Rc<EventOriginUri>,
    line_number: u64,
    invalid_lines: u64,
    /// The events that the pipeline has emitted and that are not printed yet.
    results: PipelineOutputs,
    out: BufWriter<StdoutLock<'static>>,
}

/// Runs a pipeline until standard input ends. Events still buffered in windows or batches are not printed.
pub(super) async fn run_query(name: String, ast: &Query<'static>, clock: Option<u64>) -> Result<()> {
    let mut query = QueryRunner::new(name, ast, clock)?;
    let mut stdin = stdin();
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    let mut ticks = tokio::time::interval(TICK_INTERVAL);
    let mut is_eof = false;
    while !is_eof {
        tokio::select! {
            length = stdin.read(&mut buffer) => {
                let length = length.context("cannot read standard input")?;
                is_eof = length == 0;
                query.feed(&buffer[..length]).await?;
            }
            _ = ticks.tick(), if clock.is_none() => query.pipeline.tick(nanotime(), &mut query.results),
        }
        query.print()?;
        query.out.flush()?;
    }
    let failures = query.invalid_lines + query.pipeline.errors;
    ensure!(failures == 0, "{failures} of the events failed");
    Ok(())
}

impl QueryRunner {
    fn new(name: String, ast: &Query<'static>, clock: Option<u64>) -> Result<Self> {
        let pipeline = Pipeline::build(name, ast).map_err(format_error)?;
        let format =
            Format::new(&NamedConfig::Plain("json".to_owned()), &[NamedConfig::Plain("separate".to_owned())], &[])?;
        let input = pipeline.inputs.iter().position(|input| input.port == Port::In).unwrap_or(0);
        Ok(Self {
            input,
            pipeline,
            clock,
            decoder: format.decoder()?,
            origin: Rc::new(EventOriginUri { scheme: "tremor-stdin".to_owned(), ..EventOriginUri::default() }),
            line_number: 0,
            invalid_lines: 0,
            results: Vec::new(),
            out: BufWriter::with_capacity(READ_BUFFER_BYTES, stdout().lock()),
        })
    }

    /// Pushes the complete lines in `bytes` through the pipeline. An empty slice marks the end of the input.
    async fn feed(&mut self, bytes: &[u8]) -> Result<()> {
        let received_ns = nanotime();
        self.decoder.push(bytes);
        while let Some(line) = self.decoder.next_message() {
            self.line_number += 1;
            let number = self.pipeline.inputs[self.input].events;
            let now = self.clock.map_or(received_ns, |step| step.saturating_mul(number));
            let decoded = match line {
                Ok(line) if line.trim_ascii().is_empty() => continue,
                Ok(line) => self.decoder.decode(line, Value::object(), now).await,
                Err(error) => Err(error),
            };
            match decoded {
                Ok(Some(data)) => {
                    let mut event =
                        Event::new(EventId { event: number, pull: number, ..EventId::default() }, data, now);
                    event.origin = Some(self.origin.clone());
                    self.pipeline.push(self.input, Box::new(event), &mut self.results);
                    self.print()?;
                }
                Ok(None) => {}
                Err(error) => {
                    self.invalid_lines += 1;
                    log_line(format_args!("error: line {} of the input is not JSON: {error}", self.line_number))
                }
            }
        }
        Ok(())
    }

    /// Writes the pending results as JSON lines, and clears them.
    fn print(&mut self) -> Result<()> {
        for (value, _) in self.results.iter().flat_map(|(_, event)| event.elements()) {
            value.write(&mut self.out)?;
            self.out.write_all(b"\n")?;
        }
        self.results.clear();
        Ok(())
    }
}
