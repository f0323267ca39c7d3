//! Cluster events.

routes! {}
