//! Apps in Troy on a cluster.

mod deployment;
