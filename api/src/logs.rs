//! Logs of tasks.

routes! {}
