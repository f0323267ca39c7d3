//! `query`: runs one pipeline between standard input and standard output.

use crate::engine::TICK;
use crate::event::{Event, EventId, Port};
use crate::format::{Decoder, Format, Named};
use crate::hub::READ_SIZE;
use crate::log::say;
use crate::pipeline::{Pipeline, Results};
use crate::prelude::*;
use crate::troy::{self, Modules, Source, explain};
use anyhow::{Context as _, Result};
use std::io::{BufWriter, StdoutLock, Write, stdout};
use std::path::Path;
use std::rc::Rc;
use tokio::io::{AsyncReadExt, stdin};
use tremor_common::time::nanotime;

struct Query {
    pipeline: Pipeline,
    input: usize,
    clock: Option<u64>,
    decoder: Decoder,
    origin: Rc<EventOriginUri>,
    lines: u64,
    results: Results,
    out: BufWriter<StdoutLock<'static>>,
}

/// Events that are still buffered in windows or batches at the end of the input are not printed.
pub(super) async fn query(file: &Path, clock: Option<u64>) -> Result<()> {
    let mut query = Query::load(file, clock)?;
    let mut stdin = stdin();
    let mut buffer = vec![0; READ_SIZE];
    let mut ticks = tokio::time::interval(TICK);
    let mut has_ended = false;
    while !has_ended {
        tokio::select! {
            length = stdin.read(&mut buffer) => {
                let length = length.context("cannot read standard input")?;
                has_ended = length == 0;
                query.feed(&buffer[..length]).await?;
            }
            _ = ticks.tick(), if clock.is_none() => query.pipeline.tick(nanotime(), &mut query.results),
        }
        query.print()?;
        query.out.flush()?;
    }
    Ok(())
}

impl Query {
    fn load(file: &Path, clock: Option<u64>) -> Result<Self> {
        if clock.is_some() {
            troy::make_random_repeatable();
        }
        let tree = troy::query(&Source::open(file, Modules::Machine)?)?;
        let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let pipeline = Pipeline::build(name, &tree).map_err(explain)?;
        let format = Format::new(&Named::Plain("json".to_owned()), &[Named::Plain("separate".to_owned())], &[])?;
        let input = pipeline.inputs.iter().position(|input| input.port == Port::In).unwrap_or(0);
        Ok(Self {
            input,
            pipeline,
            clock,
            decoder: format.decoder()?,
            origin: Rc::new(EventOriginUri { scheme: "tremor-stdin".to_owned(), ..EventOriginUri::default() }),
            lines: 0,
            results: Vec::new(),
            out: BufWriter::with_capacity(READ_SIZE, stdout().lock()),
        })
    }

    async fn feed(&mut self, bytes: &[u8]) -> Result<()> {
        let arrived = nanotime();
        self.decoder.push(bytes);
        while let Some(line) = self.decoder.next_message() {
            self.lines += 1;
            let number = self.pipeline.inputs[self.input].events;
            let now = self.clock.map_or(arrived, |step| step.saturating_mul(number));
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
                Err(error) => say(format_args!("error: line {} of the input is not JSON: {error}", self.lines)),
            }
        }
        Ok(())
    }

    fn print(&mut self) -> Result<()> {
        for (value, _) in self.results.iter().flat_map(|(_, event)| event.elements()) {
            value.write(&mut self.out)?;
            self.out.write_all(b"\n")?;
        }
        self.results.clear();
        Ok(())
    }
}
