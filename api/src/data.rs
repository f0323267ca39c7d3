//! Apps' data on workers.

routes! {}
