//! `longshore node list -o ansible`: an Ansible inventory that reaches workers over SSH through `longshore forward`.

use longshore_api::Empty;
use longshore_api::nodes::Node;
use serde::{Serialize, Serializer};
use std::collections::{BTreeSet, HashMap, HashSet};

/// The OpenSSH option that tunnels a connection to a worker.
const SSH_PROXY_OPTION: &str = "-o ProxyCommand='longshore forward --stdio %h %p'";

/// Names that have a special meaning in Ansible.
const RESERVED_NAMES: [&str; 4] = ["all", "ungrouped", "localhost", "_meta"];

/// The top level of an Ansible inventory.
#[derive(Serialize)]
pub(super) struct Inventory {
    /// Ansible's `all` group, which contains every host.
    all: Root,
}

/// Ansible's `all` group: every host, one child group per label, and the shared variables.
#[derive(Serialize)]
struct Root {
    hosts: OrderedMap<Host>,
    /// One group per label, keyed by group name.
    children: OrderedMap<Group>,
    vars: Variables,
}

/// The Ansible variables of one worker.
#[derive(Serialize)]
struct Host {
    ansible_host: String,
}

/// An Ansible group: the hosts that have one label.
#[derive(Serialize)]
struct Group {
    hosts: OrderedMap<Empty>,
}

/// The Ansible variables that apply to all hosts.
#[derive(Serialize)]
struct Variables {
    ansible_ssh_common_args: &'static str,
}

/// A map that serializes in insertion order, which is the order in which Ansible runs hosts.
struct OrderedMap<T>(Vec<(String, T)>);

impl<T: Serialize> Serialize for OrderedMap<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

/// Builds an inventory of the `selected` workers, with one group per label. It is printed as JSON, which is valid YAML.
///
/// Names are made unique across `all` nodes, so they do not depend on the selection.
pub(super) fn inventory(selected: &[Node], all: &[Node]) -> Inventory {
    let selected: HashSet<&String> = selected.iter().map(|node| &node.id).collect();
    let workers: Vec<&Node> = all.iter().filter(|node| node.is_worker()).collect();
    // Hosts and groups share one namespace in Ansible's patterns.
    let mut taken: HashSet<String> =
        workers.iter().map(|node| node.name.clone()).chain(RESERVED_NAMES.map(str::to_owned)).collect();
    let group_by_label = group_names(&workers.iter().flat_map(|node| labels(node)).collect(), &mut taken);
    // OpenSSH lowercases the host name that it passes to the proxy command.
    let spellings: HashSet<String> = all.iter().map(|node| node.name.clone()).collect();
    let spellings = count_occurrences(spellings.iter().map(|name| name.to_ascii_lowercase()));
    let mut hosts = Vec::new();
    let mut groups = Vec::new();
    let mut positions = HashMap::new();
    for node in workers {
        let name = node.name.clone();
        let is_usable = node.same_name.is_empty() && !RESERVED_NAMES.contains(&name.as_str());
        let host = if is_usable { name.clone() } else { make_unique(format!("{name}-{}", node.short_id), &mut taken) };
        if !selected.contains(&node.id) {
            continue;
        }
        for label in labels(node) {
            let position = *positions.entry(label).or_insert_with(|| {
                groups.push((group_by_label[label].clone(), Group { hosts: OrderedMap(Vec::new()) }));
                groups.len() - 1
            });
            groups[position].1.hosts.0.push((host.clone(), Empty {}));
        }
        let by_name = is_usable && spellings[&name.to_ascii_lowercase()] == 1 && !is_numeric(&name);
        hosts.push((host, Host { ansible_host: if by_name { name } else { node.id.clone() } }));
    }
    let vars = Variables { ansible_ssh_common_args: SSH_PROXY_OPTION };
    Inventory { all: Root { hosts: OrderedMap(hosts), children: OrderedMap(groups), vars } }
}

/// Returns the node's labels, each as `key=value` or `key`.
fn labels(node: &Node) -> impl Iterator<Item = &str> {
    node.labels.split(", ").filter(|label| !label.is_empty())
}

/// Whether OpenSSH may parse a name as an IPv4 address: it rewrites `3` to `0.0.0.3`.
fn is_numeric(name: &str) -> bool {
    name.to_ascii_lowercase()
        .split('.')
        .all(|part| part.starts_with("0x") || part.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Maps each label to a group name. Labels whose names would collide are escaped instead, so that a play never runs on
/// the hosts of another label.
fn group_names<'a>(labels: &BTreeSet<&'a str>, taken: &mut HashSet<String>) -> HashMap<&'a str, String> {
    let short = |label: &str| to_identifier(label, |_| "_".to_owned());
    let uses = count_occurrences(labels.iter().map(|label| short(label)));
    let group = |label: &&'a str| {
        let name = if uses[&short(label)] == 1 { short(label) } else { to_identifier(label, escape_char) };
        (*label, make_unique(if taken.contains(&name) { format!("label_{name}") } else { name }, taken))
    };
    labels.iter().map(group).collect()
}

/// Converts a label to a valid Ansible group name, which has only letters, digits and `_`.
fn to_identifier(label: &str, replace: fn(char) -> String) -> String {
    let convert =
        |character: char| if character.is_ascii_alphanumeric() { character.to_string() } else { replace(character) };
    let name: String = label.chars().map(convert).collect();
    if name.starts_with(|character: char| character.is_ascii_digit()) { format!("_{name}") } else { name }
}

/// Escapes a character for an Ansible group name: `=` becomes `_eq_`, and others except `_` their hex code.
fn escape_char(character: char) -> String {
    match character {
        '_' => "_".to_owned(),
        '=' => "_eq_".to_owned(),
        other => format!("_{:x}_", u32::from(other)),
    }
}

/// Appends underscores until the name is not in `taken`, and adds it to that set.
fn make_unique(mut name: String, taken: &mut HashSet<String>) -> String {
    while !taken.insert(name.clone()) {
        name.push('_');
    }
    name
}

fn count_occurrences(names: impl Iterator<Item = String>) -> HashMap<String, usize> {
    let mut counts = HashMap::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use longshore_api::nodes::{Node, Role};
    use serde_json::{Value, json};

    /// Builds the Ansible inventory of the `selected` workers, and returns it as JSON.
    fn inventory(selected: &[Node], all: &[Node]) -> Value {
        json!(super::inventory(selected, all))
    }

    fn node(short_id: u32, role: Role, name: &str, labels: &str) -> Node {
        let id = format!("ID{short_id}");
        Node { id, short_id, roles: vec![role], name: name.into(), labels: labels.into(), ..Node::default() }
    }

    /// Builds a control node, and workers with these names and labels. The workers' short ids start at 2.
    fn nodes(workers: &[(&str, &str)]) -> Vec<Node> {
        let control = node(1, Role::Control, "c1", "dc=eu");
        let worker = |(id, (name, labels)): (u32, &(&str, &str))| {
            let others = (2..).zip(workers).filter(|(other_id, other)| *other_id != id && other.0 == *name);
            let same_name: Vec<u32> = others.map(|(other_id, _)| other_id).collect();
            Node { same_name, ..node(id, Role::Worker, name, labels) }
        };
        std::iter::once(control).chain((2..).zip(workers).map(worker)).collect()
    }

    #[test]
    fn workers_are_hosts_and_labels_are_groups() {
        let nodes = nodes(&[("w1", "dc=eu-1, gpu"), ("w2", "")]);
        let all = &inventory(&nodes, &nodes)["all"];
        assert_eq!(all["hosts"], json!({"w1": {"ansible_host": "w1"}, "w2": {"ansible_host": "w2"}}));
        assert_eq!(all["children"], json!({"dc_eu_1": {"hosts": {"w1": {}}}, "gpu": {"hosts": {"w1": {}}}}));
    }

    #[test]
    fn hosts_with_ambiguous_names_are_reached_by_node_id() {
        let nodes = nodes(&["w", "w", "w-3", "all", "1042", "Web", "web"].map(|name| (name, "")));
        let expected = [
            ("w-2", "ID2"),
            ("w-3_", "ID3"),
            ("w-3", "w-3"),
            ("all-5", "ID5"),
            ("1042", "ID6"),
            ("Web", "ID7"),
            ("web", "ID8"),
        ];
        let expected: Value =
            expected.into_iter().map(|(host, address)| (host, json!({"ansible_host": address}))).collect();
        assert_eq!(inventory(&nodes, &nodes)["all"]["hosts"], expected);
        assert_eq!(inventory(&nodes[6..7], &nodes)["all"]["hosts"], json!({"Web": {"ansible_host": "ID7"}}));
    }

    #[test]
    fn every_label_gets_a_distinct_group() {
        let nodes = nodes(&[("db", "all, dc=eu-1"), ("w", "db, dc=eu_1, ungrouped")]);
        let expected = [
            ("label_all", "db"),
            ("dc_eq_eu_2d_1", "db"),
            ("label_db", "w"),
            ("dc_eq_eu_1", "w"),
            ("label_ungrouped", "w"),
        ];
        let expected: Value = expected.into_iter().map(|(group, host)| (group, json!({"hosts": {host: {}}}))).collect();
        assert_eq!(inventory(&nodes, &nodes)["all"]["children"], expected);
    }
}
