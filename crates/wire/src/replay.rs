//! Text that old logs and stored events contain, and that must therefore never be reworded.

/// Whether a task's status message describes an exit, such as `ended with code 7`.
pub fn starts_with_ended(message: &str) -> bool {
    message.starts_with("ended ")
}

/// The end of the text of an event that concerns several nodes. It is replaced for site tokens.
pub fn event_nodes_suffix(names: &str) -> String {
    format!(" on {names}")
}
