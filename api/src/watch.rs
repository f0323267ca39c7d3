//! Watches of keys.

routes! {}
