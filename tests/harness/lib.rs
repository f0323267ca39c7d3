//! The harness of the end-to-end tests: processes, clusters, networks, disks and clients. Each target includes it.

#![allow(dead_code, reason = "each target uses only a part")]

pub(crate) mod apps;
pub(crate) mod binaries;
pub(crate) mod blackhole_proxy;
pub(crate) mod browser;
pub(crate) mod capture;
pub(crate) mod changes;
pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod compose;
pub(crate) mod control_group;
pub(crate) mod crash_point;
pub(crate) mod dashboard;
pub(crate) mod dns;
pub(crate) mod engine;
pub(crate) mod fixtures;
pub(crate) mod flows;
pub(crate) mod follower;
pub(crate) mod guides;
pub(crate) mod http;
pub(crate) mod join;
pub(crate) mod login;
pub(crate) mod loop_disk;
pub(crate) mod middleboxes;
pub(crate) mod netns;
pub(crate) mod netns_cluster;
pub(crate) mod netns_dns;
pub(crate) mod preload;
pub(crate) mod process;
pub(crate) mod raw_client;
pub(crate) mod receiver;
pub(crate) mod rng;
pub(crate) mod scale;
pub(crate) mod schedule;
pub(crate) mod secrets;
pub(crate) mod shell;
pub(crate) mod single;
pub(crate) mod sites;
pub(crate) mod slots;
pub(crate) mod small_disk;
pub(crate) mod troy;
pub(crate) mod workers;
