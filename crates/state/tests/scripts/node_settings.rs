//! Script commands for operators' node settings, and for the displayed state of nodes and tasks.

use super::{Line, Runner};
use longshore_state::{AdmissionCommand, Command, Node, Selector};
use longshore_wire::Labels;

impl Runner {
    /// `desired-state ready|standby|drained NODE… [grace=MILLIS]`
    pub(super) fn set_desired_state(&mut self, line: &Line) -> Command {
        let desired = serde_json::from_value(line.word(1).into()).unwrap();
        let grace_ms = line.options.contains_key("grace").then(|| line.number("grace", 0));
        Command::SetDesiredState { nodes: self.nodes(&line.words[2..]), desired, grace_ms }
    }

    /// `label NODE… [set=LABELS] [remove=NAME,…]`
    pub(super) fn label(&mut self, line: &Line) -> Command {
        let set: Labels = line.option("set").parse().unwrap();
        Command::SetLabels { nodes: self.nodes(&line.words[1..]), set, removed: line.list("remove") }
    }

    /// `admit NODE set=LABELS`: the worker first presents a ticket for a secret that the cluster does not know.
    pub(super) fn admit(&mut self, line: &Line) -> Command {
        let node = self.id(line.word(1));
        let credential = self.state.nodes().node(node).unwrap().credential.to_string();
        let mut ticket = Box::new(self.state.auth().ticket(Some(node), &credential, 1).unwrap());
        let mut own = ticket.secret.verifier.clone();
        own.stored_key.fill(99);
        ticket.own = Some(own);
        self.commit(Command::Admission(AdmissionCommand::Wait { node, ticket, address: None }), None);
        Command::Admission(AdmissionCommand::AdmitWithLabels { node, labels: line.option("set").parse().unwrap() })
    }

    /// Prints the nodes that a selector matches, with their states and labels.
    pub(super) fn select(&mut self, selector: &str) {
        let selector = match Selector::parse(selector) {
            Ok(selector) => selector,
            Err(failure) => return self.print(&failure.to_string()),
        };
        let describe = |node: &&Node| {
            let duplicates: Vec<String> =
                self.state.nodes().workers_with_same_name(node).map(|other| other.short_id.to_string()).collect();
            let duplicates =
                if duplicates.is_empty() { String::new() } else { format!(", same name as {}", duplicates.join(" ")) };
            let labels = node.labels.merged(&node.set_labels, &[]);
            format!(
                "{} {}, wanted {} [{labels}]{duplicates}",
                node.name,
                self.state.nodes().node_state(node),
                node.desired_state
            )
        };
        let lines: Vec<String> = self.state.nodes().select(&selector).iter().map(describe).collect();
        if lines.is_empty() {
            self.print(&selector.no_match_error().to_string());
        }
        for line in &lines {
            self.print(line);
        }
    }

    /// Prints the displayed state of all tasks at time `now`.
    pub(super) fn show_views(&mut self, now: u64) {
        let describe = |task: &longshore_state::Task| {
            let worker = self.state.nodes().node(task.node).map(|node| self.state.nodes().node_state(node));
            let view = self.state.flows().task_views().of(task, worker, now);
            let since = view.since_ms.map(|since| format!(" since {since}")).unwrap_or_default();
            let reason = view.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            format!("{} {}{since}{reason}", task.id, view.state)
        };
        let lines: Vec<String> = self.state.flows().tasks().iter().map(describe).collect();
        for line in &lines {
            self.print(line);
        }
    }
}
