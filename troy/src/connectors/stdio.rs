//! `stdio`: standard input, output and error. In a task, the output is the task's log.

mod stdout;

use super::shared::local_origin;
use super::{Connector, ConnectorSettings, InputPorts};
use crate::format::Format;
use crate::hub::{Context, Outlet, READ_BUFFER_BYTES, UnackedEvents, attach_gauge};
use anyhow::{Result, ensure};
use std::sync::atomic::{AtomicBool, Ordering};
use stdout::Stdout;
use tokio::io::{stderr, stdin};

/// Each read is a round trip to another thread, so a redirected file is read in large chunks.
const STDIN_READ_BYTES: usize = 4 * READ_BUFFER_BYTES;

/// Whether a connector already reads standard input, which only one connector may do.
static STDIN_IN_USE: AtomicBool = AtomicBool::new(false);

/// The `stdio` connector, which reads standard input and writes standard output in the given format.
pub(super) struct Stdio(Format);

impl Connector for Stdio {
    fn new(settings: &ConnectorSettings) -> Result<Self> {
        settings.format().map(Self)
    }

    fn inputs(&self) -> InputPorts {
        &[&["in", "stdout"], &["stderr"]]
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let is_duplicate_reader = context.has_output() && STDIN_IN_USE.swap(true, Ordering::Relaxed);
        ensure!(
            !is_duplicate_reader,
            "another connector already reads standard input; connect that connector to both pipelines"
        );
        context.mark_ready();
        let read = async {
            if context.has_output() {
                Outlet::new(context, local_origin("tremor-stdin", None))
                    .read(stdin(), &self.0, STDIN_READ_BYTES)
                    .await?;
            }
            Ok(())
        };
        let queues = &context.connector().queues;
        let (output, stdout_gauge) = attach_gauge(Stdout::new()?);
        let (errors, stderr_gauge) = attach_gauge(stderr());
        let output = queues[0].write(context, output, &self.0, UnackedEvents::for_output(context, stdout_gauge));
        let errors = queues[1].write(context, errors, &self.0, UnackedEvents::for_output(context, stderr_gauge));
        tokio::try_join!(read, output, errors).map(drop)
    }
}
