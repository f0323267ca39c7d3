//! Event streams and their history.

mod command_lines;
mod membership;
mod webhooks;
