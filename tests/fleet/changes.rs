//! Changes to running instances must not take a site down: preparation, local rollback, canaries, windows and secrets.

mod api;
mod backups;
mod configure;
mod data;
mod doors;
mod dry_runs;
mod gate;
mod lost_sites;
mod min_ready;
mod outcomes;
mod preparation;
mod reboots;
mod restores;
mod stops;
mod surprises;
mod values;
mod waves;
mod windows;
mod worker_restarts;
