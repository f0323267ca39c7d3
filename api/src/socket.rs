//! Routes that only a worker serves.

routes! {}
