//! Event streams and their history.

mod history;
mod membership;
mod webhooks;
