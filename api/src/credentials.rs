//! Credentials of nodes.

routes! {}
