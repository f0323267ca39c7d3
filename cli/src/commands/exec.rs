//! `longshore exec`: runs a command on workers.

mod input;

use crate::args::fleet::Exec;
use crate::common::Remote;
use crate::common::fleet::{ExecPrinter, ResponseStream, Targets};
use crate::common::queue;
use longshore_api::queue::NewQueueEntry;
use longshore_api::requests;

/// Runs `longshore exec`: runs a command on the selected workers, and prints their output.
pub(crate) async fn exec(remote: &Remote, args: &Exec) -> anyhow::Result<()> {
    let targets = Targets::new(remote, &args.selection, &args.nodes);
    let Targets { selector, nodes, batch, timeout } = targets.clone();
    let command = args.command.clone();
    let mut request = requests::Exec { selector, nodes, batch, timeout, command, stdin_base64: None, stdin_file: None };
    if args.stdin {
        input::attach(remote, &mut request).await?;
    } else {
        input::warn_if_ignored();
    }
    if args.queueing.queue {
        let uploaded_bytes = request.stdin_file.as_ref().map_or(0, |file| file.size);
        let entry = NewQueueEntry { exec: Some(request), ..queue::new_entry(&args.queueing) };
        return queue::add(remote, &entry, uploaded_bytes).await;
    }
    let mut responses = ResponseStream::open(remote, remote.api.call(requests::EXEC, []).body(&request)).await?;
    responses.can_queue = true;
    let mut printer = ExecPrinter::new(remote.format);
    let result = responses.for_each_line(&targets, |line, summary| printer.print(line, summary)).await;
    printer.flush()?;
    result
}
