//! Flows from an operator's view: plans, completion, pauses, upgrades, partitions. `LONGSHORE_FULL=1` runs the full
//! sizes.

mod data;
mod data_transfer;
mod health;
mod leases;
mod lists;
mod log_growth;
mod partitions;
mod pins;
mod reports;
mod schedules;
mod shop;
mod site;
