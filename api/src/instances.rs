//! Instances of flows.

routes! {}
