//! Upgrades of nodes.

routes! {}
