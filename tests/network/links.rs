//! Discovering and reaching the cluster through DNS, proxies and unreliable networks.

mod busy_line;
mod dialback;
mod discovery;
mod forward_proxies;
mod idle_traffic;
mod moving;
mod packet_loss;
mod quic_migration;
mod reverse_proxies;
