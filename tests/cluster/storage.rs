//! Durability and recovery of control nodes' data after crashes, full disks and corruption.

mod copies;
mod corruption;
mod full_disk;
mod power_cut;
mod recovery;
mod restore;
