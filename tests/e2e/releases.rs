//! Packages, upgrades, feature levels and migration.

mod architectures;
mod feature_levels;
mod install_script;
mod migration;
mod node_upgrade;
mod old_workers;
mod packages;
