//! Why a session closed, and when and where the dialer should reconnect.

use longshore_wire::frame::{Goodbye, Kind};
use longshore_wire::{ClusterUri, Failure, encode};
use std::time::Duration;

/// Maximum length of the message in a goodbye or reset. The whole frame is limited to 4096 bytes.
const MAX_REASON_BYTES: usize = 3 * 1024;

/// The reason why a session closed, with reconnect instructions from the side that closed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloseInfo {
    pub reason: Failure,
    /// How long the dialer should wait before it reconnects. The value comes from the peer, so callers must cap it.
    pub retry_after: Option<Duration>,
    /// The addresses that the dialer should try instead, in order of preference. Empty if there is no redirect.
    pub redirect_to: Vec<ClusterUri>,
}

impl From<Failure> for CloseInfo {
    fn from(reason: Failure) -> Self {
        Self { reason, retry_after: None, redirect_to: Vec::new() }
    }
}

impl From<Goodbye> for CloseInfo {
    fn from(goodbye: Goodbye) -> Self {
        let retry_after = goodbye.retry_after_ms.map(Duration::from_millis);
        Self { reason: goodbye.reason, retry_after, redirect_to: goodbye.redirect_to }
    }
}

impl CloseInfo {
    /// Encodes the payload of a goodbye frame: the id of the last request accepted, then the reason and as many
    /// redirect addresses as fit.
    pub(super) fn encode_goodbye(&self, last_request_id: u32) -> Vec<u8> {
        let retry_after_ms = self.retry_after.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        let mut goodbye =
            Goodbye { reason: truncate_failure(&self.reason), retry_after_ms, redirect_to: self.redirect_to.clone() };
        loop {
            let payload = [&last_request_id.to_be_bytes()[..], &encode(&goodbye)].concat();
            if payload.len() <= Kind::Goodbye.max_payload() {
                return payload;
            }
            goodbye.redirect_to.pop();
        }
    }
}

/// Returns the failure with its message truncated to fit in any frame.
pub(super) fn truncate_failure(failure: &Failure) -> Failure {
    let mut message = failure.message.clone();
    message.truncate(message.floor_char_boundary(MAX_REASON_BYTES));
    Failure { message, ..failure.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::{Code, decode};

    #[test]
    fn a_goodbye_holds_as_many_addresses_as_fit() {
        let uri: ClusterUri = format!("longshore://{}.example", "a".repeat(60)).parse().unwrap();
        let reason = Failure::new(Code::Unavailable, "\u{e9}".repeat(4000));
        let close_info = CloseInfo { reason, retry_after: Some(Duration::MAX), redirect_to: vec![uri.clone(); 100] };
        let goodbye: Goodbye = decode(&close_info.encode_goodbye(7)[4..]).unwrap();
        assert!(!goodbye.redirect_to.is_empty() && goodbye.redirect_to.len() < 100);
        assert_eq!(goodbye.retry_after_ms, Some(u64::MAX));
        let short = CloseInfo { reason: Failure::new(Code::Busy, "full"), retry_after: None, redirect_to: vec![uri] };
        assert_eq!(CloseInfo::from(decode::<Goodbye>(&short.encode_goodbye(7)[4..]).unwrap()), short);
    }
}
