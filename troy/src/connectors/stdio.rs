//! `stdio`: standard input, output and error. In a task, the output is the task's log.

mod stdout;

use super::shared::local_origin;
use super::{Connector, Inputs, Settings};
use crate::format::Format;
use crate::hub::{Context, Outlet, READ_SIZE, Unacked, measure};
use anyhow::{Result, ensure};
use std::sync::atomic::{AtomicBool, Ordering};
use stdout::Stdout;
use tokio::io::{stderr, stdin};

/// Each read is a round trip to another thread, so a redirected file is read in large chunks.
const INPUT_SIZE: usize = 4 * READ_SIZE;

static HAS_READER: AtomicBool = AtomicBool::new(false);

pub(super) struct Stdio(Format);

impl Connector for Stdio {
    fn new(settings: &Settings) -> Result<Self> {
        settings.format().map(Self)
    }

    fn inputs(&self) -> Inputs {
        &[&["in", "stdout"], &["stderr"]]
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let is_second = context.has_output() && HAS_READER.swap(true, Ordering::Relaxed);
        ensure!(!is_second, "another connector already reads standard input; connect that connector to both pipelines");
        context.ready();
        let read = async {
            if context.has_output() {
                Outlet::new(context, local_origin("tremor-stdin", None)).read(stdin(), &self.0, INPUT_SIZE).await?;
            }
            Ok(())
        };
        let queues = &context.own().queues;
        let (output, of_output) = measure(Stdout::new()?);
        let (errors, of_errors) = measure(stderr());
        let output = queues[0].write(context, output, &self.0, Unacked::of_output(context.hub, of_output));
        let errors = queues[1].write(context, errors, &self.0, Unacked::of_output(context.hub, of_errors));
        tokio::try_join!(read, output, errors).map(drop)
    }
}
