//! Shared test harness: processes, clusters, networks, disks and clients.

pub(crate) mod apps;
pub(crate) mod binaries;
pub(crate) mod blackhole_proxy;
pub(crate) mod browser;
pub(crate) mod capture;
pub(crate) mod cluster;
pub(crate) mod control_group;
pub(crate) mod dns;
pub(crate) mod follower;
pub(crate) mod http;
pub(crate) mod join;
pub(crate) mod loop_disk;
pub(crate) mod middleboxes;
pub(crate) mod netns;
pub(crate) mod netns_cluster;
pub(crate) mod netns_dns;
pub(crate) mod process;
pub(crate) mod raw_client;
pub(crate) mod rng;
pub(crate) mod scale;
pub(crate) mod schedule;
pub(crate) mod secrets;
pub(crate) mod shell;
pub(crate) mod single;
pub(crate) mod small_disk;
pub(crate) mod workers;
