//! Files for workers.

routes! {}
