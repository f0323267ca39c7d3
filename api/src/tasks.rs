//! Tasks.

routes! {}
