//! Deployed apps.

routes! {}
