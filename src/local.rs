//! Commands that set up, check or repair a node on this machine, or that start their own cluster.

mod config;
mod control_dir;
mod dev;
mod discover;
mod doctor;
mod explain;
mod init;
mod join;
mod on_site;
mod recover;
mod restore;
mod review;

pub(crate) use config::config;
pub(crate) use dev::dev;
pub(crate) use discover::discover;
pub(crate) use doctor::doctor;
pub(crate) use init::init;
pub(crate) use join::{join, join_if_pending};
pub(crate) use on_site::on_site;
pub(crate) use recover::recover;
pub(crate) use restore::restore;
