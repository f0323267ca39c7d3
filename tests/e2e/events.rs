//! Event streams and their history.

mod membership;
