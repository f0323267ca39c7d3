//! Packages, upgrades, feature levels and migration.

mod architectures;
mod debian_package;
mod feature_levels;
mod migration;
mod node_upgrade;
mod old_workers;
