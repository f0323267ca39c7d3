//! Fuzzes the parsers of sock_diag(7) replies. It includes their sources, and opens no socket.

#[path = "../../../troy/src/hub/traffic/dump.rs"]
#[allow(dead_code)] // any counters are valid
mod dump;
#[path = "../../../worker/src/services/socket_owner/reply.rs"]
#[allow(dead_code)] // any state is valid
mod reply;

/// No input panics or hangs, and a closed socket never passes for root's.
pub(crate) fn run(data: &[u8]) {
    let _ = dump::parse_part(data, &mut dump::Totals::new());
    let padded = std::array::from_fn(|index| data.get(index).copied().unwrap_or(0));
    if let Ok(Some(socket)) = reply::parse(&padded) {
        assert!(socket.has_inode || socket.uid != Some(0));
    }
}
