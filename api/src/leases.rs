//! Leases, which keep keys alive.

routes! {}
