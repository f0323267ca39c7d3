//! Control nodes' data under crashes, full disks and corruption, and its recovery.

mod cluster_restart;
mod corruption;
mod full_disk;
mod power_cut;
mod recovery;
mod restore;
