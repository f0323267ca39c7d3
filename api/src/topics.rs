//! Topics.

routes! {}
