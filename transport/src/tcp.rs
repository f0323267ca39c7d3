//! TCP socket options for low latency: small frames are sent immediately, and the kernel buffers little unsent data.

use std::io;
use tokio::net::TcpStream;

/// Maximum unsent bytes in the kernel. More would delay requests, which can overtake bulk data only in the session's
/// own queues. 64 KiB take 5 ms at 100 Mbit/s. Unacknowledged bytes do not count, so high-latency paths are not slowed.
#[cfg(target_os = "linux")]
pub(crate) const MAX_UNSENT_BYTES: u32 = 64 * 1024;

/// Disables Nagle's algorithm (RFC 896) and limits unsent data in the kernel to 64 KiB (`TCP_NOTSENT_LOWAT`).
///
/// # Errors
/// Fails if `TCP_NODELAY` cannot be set. `TCP_NOTSENT_LOWAT` is optional, because some systems lack it.
pub fn set_options(tcp: &TcpStream) -> io::Result<()> {
    // Small frames must not wait for earlier ones to be acknowledged.
    tcp.set_nodelay(true)?;
    #[cfg(target_os = "linux")]
    if let Err(error) = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(MAX_UNSENT_BYTES) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT; requests may wait behind bulk data in the kernel");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn nodelay_and_the_unsent_limit_are_set() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_options(&tcp).unwrap();
        assert_eq!(socket2::SockRef::from(&tcp).tcp_notsent_lowat().unwrap(), MAX_UNSENT_BYTES);
        assert!(tcp.nodelay().unwrap());
    }
}
