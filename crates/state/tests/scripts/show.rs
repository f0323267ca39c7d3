//! Script commands that print parts of the state.

use super::{Runner, kv};
use longshore_state::{Command, Holder, Instance, Node, Outcome, Reply, StoredSecret, Task};

impl Runner {
    pub(super) fn show_nodes(&mut self) {
        let mut nodes: Vec<Node> = self.state.nodes().iter().cloned().collect();
        nodes.sort_by_key(|node| node.short_id);
        for node in nodes {
            let roles: Vec<&str> = node.roles.iter().map(|role| role.name()).collect();
            let roles = roles.join("+");
            let id = node.short_id;
            let name = &node.name;
            let generation = node.generation;
            let alive = if node.is_control() && !node.alive { " dead" } else { "" };
            let via = node.via.map(|via| format!(" over {}", via.transport)).unwrap_or_default();
            let clone = node.clone.map(|clone| format!(" clone {}", clone.boot.as_u128())).unwrap_or_default();
            self.print(&format!(
                "{id} {name} generation {generation} {roles} {}{alive}{via}{clone} [{}]",
                node.state, node.labels
            ));
        }
    }

    /// Prints the feature level, the next level, the control nodes that hold it back, and whether a level 2 command may
    /// enter the log.
    pub(super) fn show_levels(&mut self) {
        let level = self.state.level();
        let next = self.state.nodes().next_level();
        let behind: Vec<&str> = self.state.nodes().outdated_controls().map(|node| node.name.as_str()).collect();
        let behind = behind.join(" ");
        let newer = self.state.check_command(&Command::SetWorkerLimit { workers: None });
        self.print(&format!("level {level}, next {next:?}, held back by [{behind}]"));
        self.print(&newer.map_or_else(|failure| format!("{}: {failure}", failure.code), |()| "allowed".to_owned()));
    }

    /// Prints how many workers and slots each control node in the ring owns.
    pub(super) fn show_owners(&mut self) {
        let ring = self.state.nodes().ring().clone();
        for owner in ring.owners() {
            let name = self.name(*owner);
            let slots = ring.slots_of(*owner).count();
            self.print(&format!("{name}: {} workers, {slots} slots", ring.workers_of(*owner)));
        }
    }

    pub(super) fn show_credentials(&mut self) {
        let banned: Vec<String> =
            self.state.auth().banned_control_nodes().into_keys().map(|node| self.name(node)).collect();
        if !banned.is_empty() {
            self.print(&format!("banned: {}", banned.join(" ")));
        }
        let credentials: Vec<_> = self.state.auth().credentials().cloned().collect();
        for credential in credentials {
            let holder = match &credential.holder {
                None => String::new(),
                Some(Holder::Node(node)) => format!(" of {}", self.name(*node)),
                Some(Holder::Awaited(name)) => format!(" awaits {name}"),
            };
            let secret = |secret: &StoredSecret| {
                let key = secret.verifier.stored_key[0];
                format!(" {}:key {key}{}", secret.number, if secret.retired_ms.is_some() { " retired" } else { "" })
            };
            let secrets: String = credential.secrets.iter().map(secret).collect();
            let revoked = if credential.revoked_ms.is_some() { " revoked" } else { "" };
            let accepted: Vec<String> =
                (0..9).filter(|number| credential.accepts(*number)).map(|number| number.to_string()).collect();
            self.print(&format!(
                "{} {}{holder}{revoked}{secrets}, accepts [{}]",
                credential.name,
                credential.role.name(),
                accepted.join(" ")
            ));
        }
    }

    /// Prints the number and first key byte of each secret of `credential` that belongs to `worker` alone.
    pub(super) fn show_own_secrets(&mut self, credential: &str, worker: &str) {
        let node = self.id(worker);
        let state = self.state.clone();
        for own in state.auth().own_secrets(state.auth().credential(credential).unwrap(), node) {
            self.print(&format!("{}:key {}", own.number, own.verifier.stored_key[0]));
        }
    }

    pub(super) fn show_apps(&mut self) {
        let apps: Vec<_> = self.state.flows().apps().iter().cloned().collect();
        for app in apps {
            let versions: Vec<String> = app
                .versions
                .values()
                .map(|version| format!("{}:{:02x}", version.version, version.digest.0[0]))
                .collect();
            self.print(&format!("{} {}", app.name, versions.join(" ")));
        }
        let archives = self.state.flows().apps().blobs().len();
        self.print(&format!("{archives} archives"));
    }

    pub(super) fn show_instances(&mut self) {
        let instances: Vec<_> = self.state.flows().instances().iter().cloned().collect();
        for instance in instances {
            let Instance { name, app, version, flow, on, .. } = &instance;
            let args = serde_json::to_string(&self.state.flows().apps().args_of(&instance)).unwrap();
            self.print(&format!(
                "{name} {app}/{flow} version {version} on {on} {} {args}",
                instance.desired_state.name()
            ));
        }
    }

    pub(super) fn show_tasks(&mut self) {
        let tasks: Vec<Task> = self.state.flows().tasks().iter().cloned().collect();
        for task in tasks {
            let suffix = if task.assigned { "" } else { ", must stop" };
            let spec = self.state.flows().deployments().spec(&task).map(|spec| (spec.task, spec.revision));
            assert_eq!(spec, task.assigned.then(|| (task.id.clone(), task.revision)));
            self.print(&format!("{} on {}: {}{suffix}", task.id, self.name(task.node), task.state()));
        }
    }
}

/// Formats a command's reply or rejection as script output.
pub(super) fn show_outcome(outcome: &Outcome) -> String {
    match outcome {
        Err(failure) => format!("{}: {failure}", failure.code),
        Ok(Reply::Stale) => "stale".to_owned(),
        Ok(Reply::Done) => "ok".to_owned(),
        Ok(Reply::Registered { short_id, generation }) => format!("short id {short_id}, generation {generation}"),
        Ok(Reply::Ring { moved }) => format!("{moved} moved"),
        Ok(Reply::Installed { app, version }) => format!("{app} version {version}"),
        Ok(Reply::Secret { number }) => format!("secret {number}"),
        Ok(Reply::Started { version, .. }) => format!("started, version {version}"),
        Ok(Reply::Kv(reply)) => kv::show_reply(reply),
        Ok(Reply::Txn(reply)) => kv::show_txn(reply),
        Ok(Reply::Appended(ranges)) => format!("{ranges:?}"),
        Ok(Reply::Lease { lease, ttl_ms }) => format!("lease {lease}, {ttl_ms} ms"),
        Ok(Reply::LeaseEnded { keys }) => format!("ended, {keys} keys"),
    }
}
