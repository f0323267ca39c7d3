//! Passes the connections that a worker relays to the HTTP API. The worker gains no rights: each request needs a token.

use super::{WorkerSession, not_attached_failure};
use longshore_http::RelayedBy;
use longshore_transport::Stream;
use longshore_wire::{Code, Failure};

impl WorkerSession {
    pub(super) fn relay_api(&self, stream: Stream) {
        let Some(relay) = &self.context.api_relay else {
            let message = "the API is not served through workers; set api.through_workers = true on the control nodes";
            return stream.reset(Failure::new(Code::Forbidden, message));
        };
        // Only a worker that has attached is known to have its name.
        if self.connection().is_none() {
            return stream.reset(not_attached_failure());
        }
        let worker = self.context.attacher.group.state().nodes().node_name(self.peer.node);
        match relay.try_reserve() {
            Ok(slot) => slot.send((Box::new(stream), RelayedBy(worker))),
            Err(_) => stream.reset(Failure::new(Code::Busy, "too many connections to the API wait; try again later")),
        }
    }
}
