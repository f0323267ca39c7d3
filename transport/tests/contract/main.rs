//! Contract tests for the transport: behaviour that every carrier must have, and resistance to attacks.
#![allow(clippy::unwrap_used)]

/// Runs each test over every carrier.
macro_rules! on_every_carrier {
    ($($test:ident),+ $(,)?) => {
        on_every_carrier!(@ memory Memory, $($test)+);
        on_every_carrier!(@ tcp Tcp, $($test)+);
        on_every_carrier!(@ tls Tls, $($test)+);
        on_every_carrier!(@ ws Ws, $($test)+);
        on_every_carrier!(@ wss Wss, $($test)+);
        on_every_carrier!(@ quic Quic, $($test)+);
    };
    (@ $module:ident $carrier:ident, $($test:ident)+) => {
        mod $module {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $test() {
                    crate::harness::with_timeout(super::$test(longshore_transport::Carrier::$carrier)).await;
                }
            )+
        }
    };
}

mod attacks;
mod forwarding;
mod handshake;
mod handshake_messages;
mod harness;
mod hostile;
mod inbox;
mod key_exchange;
mod link;
mod middle;
mod proxy;
mod quic;
mod race;
mod renewal;
mod resumption;
mod session;
mod slow_links;
mod slow_readers;
mod sockets;
mod splice;
mod streams;
mod tls12;
mod tls_versions;
mod trust;
mod websocket;
