//! Apps: archives, runtimes, tasks and their logs.

mod benchmark;
mod disk_budget;
mod downloads;
mod examples;
mod guards;
mod isolation;
mod large;
mod packing;
mod uploads;
mod usage;
