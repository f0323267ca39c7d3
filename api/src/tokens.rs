//! API and join tokens.

routes! {}
