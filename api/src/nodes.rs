//! Control nodes and workers.

routes! {}
