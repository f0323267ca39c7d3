//! Webhooks.

routes! {}
