//! Requests and commands to workers.

routes! {}
