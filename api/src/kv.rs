//! Keys and transactions.

routes! {}
