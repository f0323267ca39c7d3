//! Parses the kernel's reply to a sock_diag(7) request for one socket.

use rustix::io::{Errno, Result};

/// The start of a reply that has all the fields below.
pub(super) const REPLY_BYTES: usize = 192;
/// The size of `nlmsghdr`.
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The offsets of `idiag_state`, `idiag_wqueue`, `idiag_uid` and `idiag_inode` in a reply.
const STATE_OFFSET: usize = HEADER_BYTES + 1;
const SEND_QUEUE_OFFSET: usize = HEADER_BYTES + 60;
const UID_OFFSET: usize = HEADER_BYTES + 64;
const INODE_OFFSET: usize = HEADER_BYTES + 68;
/// Where the attributes follow `inet_diag_msg`. Each has a length and a type of two bytes, and is padded to four.
const ATTRIBUTES_OFFSET: usize = HEADER_BYTES + 72;
const INET_DIAG_CGROUP_ID: u16 = 21;
/// How root's uid reads in a user namespace that does not map it.
const OVERFLOW_UID: u32 = 65_534;

/// The kernel's description of a socket.
pub(super) struct SocketInfo {
    /// `None` if the owner is no longer known.
    pub(super) uid: Option<u32>,
    pub(super) state: u8,
    /// The number of unacknowledged bytes. A FIN counts as one.
    pub(super) send_queue: u32,
    /// Whether a process has a descriptor for it.
    pub(super) has_inode: bool,
    /// The id of the v2 cgroup in which it was created, from Linux 5.8 on. Known until its FIN is acknowledged.
    pub(super) cgroup: Option<u64>,
}

/// Returns `None` if the socket does not exist.
pub(super) fn parse(reply: &[u8; REPLY_BYTES]) -> Result<Option<SocketInfo>> {
    let read_u32 = |at: usize| u32::from_ne_bytes([reply[at], reply[at + 1], reply[at + 2], reply[at + 3]]);
    if u16::from_ne_bytes([reply[4], reply[5]]) != SOCK_DIAG_BY_FAMILY {
        // The reply is an `nlmsgerr`.
        let error = Errno::from_raw_os_error(read_u32(HEADER_BYTES).wrapping_neg().clamp(1, 4095).cast_signed());
        return if error == Errno::NOENT { Ok(None) } else { Err(error) };
    }
    // A closed socket lingers without an inode. Recent kernels report its owner until its FIN is acknowledged, which
    // serves a client that writes and closes at once. Otherwise its uid reads as root's.
    let uid = read_u32(UID_OFFSET);
    let has_inode = read_u32(INODE_OFFSET) != 0;
    let is_known = has_inode || (uid != 0 && uid != OVERFLOW_UID);
    let send_queue = read_u32(SEND_QUEUE_OFFSET);
    let cgroup = find_attribute(&reply[ATTRIBUTES_OFFSET..], INET_DIAG_CGROUP_ID);
    let cgroup = cgroup.and_then(|value| value.try_into().ok()).map(u64::from_ne_bytes);
    Ok(Some(SocketInfo { uid: is_known.then_some(uid), state: reply[STATE_OFFSET], send_queue, has_inode, cgroup }))
}

/// Returns the value of an attribute. The zeros after the last one read as an invalid length.
fn find_attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let [length, kind] = [0, 2].map(|at| Some(u16::from_ne_bytes(*attributes.get(at..)?.first_chunk()?)));
        let length = usize::from(length?);
        let value = attributes.get(4..length)?;
        if kind? == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}
