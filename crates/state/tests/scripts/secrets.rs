//! Script commands for secrets. Each plaintext value is used as its own ciphertext.

use super::{Line, Runner};
use longshore_state::{Command, Sealed, SecretCommand, SecretName, SecretVersion};

/// `secret put|revoke APP NAME VALUE [where=SELECTOR]`, `secret remove APP NAME [where=SELECTOR]`
pub(super) fn command(line: &Line) -> Command {
    let secret =
        SecretName { app: line.word(2).into(), name: line.word(3).into(), selector: line.option("where").into() };
    Command::Secret(match line.word(1) {
        "put" => SecretCommand::Put { secret, value: Sealed { key: 1, bytes: line.word(4).into() } },
        "revoke" => SecretCommand::Revoke { secret, value: Sealed { key: 1, bytes: line.word(4).into() } },
        _ => SecretCommand::Remove(secret),
    })
}

impl Runner {
    /// Prints the stored values, and those that each task gets. `*` marks a task that its worker has yet to start or
    /// restart.
    pub(super) fn show_secrets(&mut self) {
        let text = |secret: &SecretVersion| {
            secret.value.as_ref().map_or("-".to_owned(), |value| String::from_utf8_lossy(&value.bytes).into_owned())
        };
        let stored: Vec<String> = self.state.flows().secrets().versions().map(text).collect();
        let mut lines = vec![format!("stored [{}]", stored.join(" "))];
        for (task, deployment) in self
            .state
            .flows()
            .tasks()
            .iter()
            .filter_map(|task| Some((task, self.state.flows().deployments().of(task)?)))
        {
            let sent = self.state.flows().resolver().secret_error(task).unwrap_or_else(|| {
                let credential = &self.state.nodes().node(task.node).unwrap().credential;
                let values =
                    self.state.flows().resolver().deployment_secrets(&deployment, task.node, credential).unwrap();
                values.into_iter().map(|(_, value)| text(value)).collect::<Vec<_>>().join(" ")
            });
            lines.push(format!("{}{} {sent}", task.id, if task.current_status().is_none() { "*" } else { "" }));
        }
        for line in &lines {
            self.print(line);
        }
    }
}
