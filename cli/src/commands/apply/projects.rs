//! What the plan says about Compose projects: which workers would adopt, and which volumes only seem to be shared.

use super::apps::Apps;
use super::entry::FlowEntry;
use super::file::ApplyFile;
use crate::common::{sites, task};
use crate::output::{self, format_count, format_names};
use longshore_api::Client;
use longshore_api::apps::{self, ProjectQuery, WorkerProjects};
use longshore_api::nodes::{self, Node, NodeQuery};
use longshore_api::tasks::{Task, TaskState};
use longshore_archive::template::{self, Inputs, Templates};
use longshore_state::PlacementSpec;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;

/// What `adopt` would do on some workers.
#[derive(Serialize)]
pub(super) struct Adoption {
    instance: String,
    outcome: Outcome,
    /// The project's name, or why the outcome is unknown.
    detail: String,
    workers: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Adopts,
    StartsEmpty,
    Unknown,
}

impl Adoption {
    pub(super) fn describe(&self) -> String {
        let Self { instance, detail, .. } = self;
        let workers = format!("{}: {}", format_count(self.workers.len(), "worker"), format_names(&self.workers));
        output::sanitize(&match self.outcome {
            Outcome::Adopts => format!("{instance} would adopt the project '{detail}' on {workers}"),
            Outcome::StartsEmpty => {
                format!("{instance} would find no project '{detail}', and start empty, on {workers}")
            }
            Outcome::Unknown => format!("{instance} may adopt later ({detail}) on {workers}"),
        })
    }
}

/// Asks the workers without data of the instance what they would adopt. `planned` are those that will have a task, as far
/// as they are known. Failed `tasks` start again only if the instance is changed.
pub(super) async fn preview_adoption(
    client: &Client,
    entry: &FlowEntry<'_>,
    planned: &[String],
    tasks: &[Task],
    is_changed: bool,
) -> anyhow::Result<Vec<Adoption>> {
    let Some(adopt) = &entry.resolved.declared.settings.adopt else { return Ok(Vec::new()) };
    let selector = Some(entry.flow.selector.get_ref().clone()).filter(|text| !text.is_empty());
    let mut nodes =
        client.call(nodes::LIST, []).query(&NodeQuery { selector: selector.clone(), ..NodeQuery::default() }).await?;
    if *entry.flow.on.get_ref() != PlacementSpec::ALL && !planned.is_empty() {
        nodes.retain(|node| planned.contains(&node.name));
    }
    let query = ProjectQuery { instance: entry.name.clone(), selector };
    let replies = client.call(apps::PROJECTS, [&entry.archive().manifest.name]).query(&query).await?;
    let replies: BTreeMap<&str, &WorkerProjects> = replies.iter().map(|reply| (reply.node.as_str(), reply)).collect();
    let own_tasks = BTreeMap::from_iter(tasks.iter().filter(|task| !task.hand_run).map(|task| (&task.node, task)));
    let mut groups: BTreeMap<(Outcome, String), Vec<String>> = BTreeMap::new();
    for node in &nodes {
        let Some(reply) = replies.get(node.id.as_str()).filter(|reply| !reply.has_data) else { continue };
        let task = own_tasks.get(&node.id);
        let has_failed = !is_changed && task.is_some_and(|task| task.state == TaskState::Failed);
        let group = match (render(adopt, entry, node), &reply.error) {
            (Ok(None), _) => continue,
            (_, Some(_)) if task.is_some_and(|task| task::has_run_before_outage(task)) => continue,
            _ if has_failed => (Outcome::Unknown, "after `task restart`".to_owned()),
            (Err(error), _) => (Outcome::Unknown, error),
            (_, Some(error)) => (Outcome::Unknown, error.clone()),
            (Ok(Some(project)), None) if reply.projects.contains(&project) => (Outcome::Adopts, project),
            (Ok(Some(project)), None) => (Outcome::StartsEmpty, project),
        };
        groups.entry(group).or_default().push(node.name.clone());
    }
    let describe = |((outcome, detail), workers)| Adoption { instance: entry.name.clone(), outcome, detail, workers };
    Ok(groups.into_iter().map(describe).collect())
}

/// Renders `adopt` as a worker would.
fn render(adopt: &str, entry: &FlowEntry<'_>, node: &Node) -> Result<Option<String>, String> {
    let declared = &entry.resolved.declared;
    let labels: longshore_wire::Labels = node.platform.parse().unwrap_or_default();
    let platform = |name| labels.get(name).flatten().unwrap_or_default().to_owned();
    let inputs = Inputs {
        node: template::Node {
            name: node.name.clone(),
            id: node.id.clone(),
            short_id: node.short_id,
            arch: platform("arch"),
            os: platform("os"),
        },
        labels: sites::template_labels(node),
        args: declared.args.clone().into_iter().chain(entry.resolved.args.clone()).collect(),
        ..Inputs::default()
    };
    let templates = Templates {
        dir: Path::new(entry.flow.app.get_ref()),
        flow: entry.flow.flow.get_ref(),
        executable: None,
        probe: None,
        env: &BTreeMap::new(),
        files: &BTreeMap::new(),
        serves: &BTreeMap::new(),
        adopt: Some(adopt),
        syntax_level: declared.settings.syntax_level,
    };
    templates.render(&inputs).map(|rendered| rendered.adopt).map_err(|error| error.to_string())
}

/// Warns of each volume `name` that the projects of several apps or flows have. By hand, they would share its data.
pub(super) fn shared_name_warnings(file: &ApplyFile, apps: &Apps) -> Vec<String> {
    let mut users: BTreeMap<&String, BTreeMap<(usize, &String), String>> = BTreeMap::new();
    for (instance, resolved) in &apps.resolved {
        let flow = file.flows[instance].flow.get_ref();
        for name in
            apps.archives[resolved.archive].details.mounts.get(flow).into_iter().flatten().flat_map(|(_, name)| name)
        {
            users.entry(name).or_default().insert((resolved.archive, flow), instance.clone());
        }
    }
    let warn = |(name, users): (_, BTreeMap<_, String>)| {
        let instances = format_names(&Vec::from_iter(users.into_values()));
        format!("{instances} each have a volume named {name}, but share no data unless it is `external`")
    };
    users.into_iter().filter(|(_, users)| users.len() > 1).map(warn).collect()
}
