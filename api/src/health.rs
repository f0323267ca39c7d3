//! Probes and metrics.

routes! {}
