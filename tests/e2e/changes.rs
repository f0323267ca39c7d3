//! Changes to running instances must not take a site down: preparation, local rollback, canaries, windows and secrets.

mod backups;
mod canaries;
mod catching_up;
mod configure;
mod data;
mod fleet;
mod min_ready;
mod preparation;
mod reboots;
mod secrets;
mod surprises;
mod waves;
mod windows;
mod worker_restarts;
