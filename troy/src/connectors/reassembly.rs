//! Expires the incomplete messages of a connector's `gelf-chunking` preprocessor, and counts them as dropped.

use crate::format::Reassembler;
use crate::hub::Context;
use anyhow::anyhow;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// Drives the reassembler's clock. Dropping it counts the messages that are still incomplete.
pub(super) struct ReassemblyTimer<'a> {
    pub(super) context: Context<'a>,
    pub(super) reassembler: Rc<RefCell<Reassembler>>,
}

impl ReassemblyTimer<'_> {
    pub(super) async fn run(self) -> ! {
        loop {
            sleep(Duration::from_secs(1)).await;
            // The clock stops under back-pressure, because the missing chunks may be waiting in the socket's buffer.
            self.context.wait_to_emit().await;
            self.reassembler.borrow_mut().advance_one_second();
            self.report_losses();
        }
    }

    fn report_losses(&self) {
        let losses = self.reassembler.borrow_mut().take_losses();
        for (messages, cause) in [
            (losses.incomplete, "chunks of GELF messages did not arrive"),
            (losses.evicted, "incomplete GELF messages exceeded the memory limit for reassembly"),
        ] {
            if messages > 0 {
                self.context.count_dropped(messages, &anyhow!(cause));
            }
        }
    }
}

impl Drop for ReassemblyTimer<'_> {
    fn drop(&mut self) {
        self.reassembler.borrow_mut().finish();
        self.report_losses();
    }
}
