//! Hides command lines, which may contain passwords, from every reader but an admin.
//!
//! That happens when an event is read, so it also covers the events that earlier releases have stored.

use super::read::Event;
use crate::event::list_names;
use longshore_wire::replay::event_nodes_suffix;

/// The fields that quote a command. The executable goes too: a caller may have passed a whole line as one word.
const COMMAND_FIELDS: [&str; 3] = ["command", "truncated", "reason"];

impl Event {
    /// Whether events of this kind can quote a command line.
    pub fn may_quote_command(kind: &str) -> bool {
        matches!(kind, "exec" | "shell.started" | "shell.ended")
    }

    /// Returns the event as a reader without the scope `admin` may see it.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        if !Self::may_quote_command(&self.kind) {
            return self;
        }
        if self.details.contains_key("command") {
            let subject = match self.detail("task") {
                Some(task) => format!("a command in task {task}"),
                None if self.kind == "exec" => "execution of a command".to_owned(),
                None => "a shell".to_owned(),
            };
            let nodes = list_names(&self.list("nodes").unwrap_or_default());
            self.text = format!("requested {subject}{}", event_nodes_suffix(&nodes));
        }
        self.details.retain(|field, _| !COMMAND_FIELDS.contains(&field.as_str()));
        self
    }

    /// Redacts a record of the topic `events` in place. `kind` is the record's key.
    pub fn redact_record(kind: &str, value: &mut Vec<u8>) {
        if Self::may_quote_command(kind) {
            let redacted = serde_json::from_slice(value).and_then(|event: Self| serde_json::to_vec(&event.redacted()));
            *value = redacted.unwrap_or_default();
        }
    }
}
