//! Snapshots of the cluster's state.

routes! {}
