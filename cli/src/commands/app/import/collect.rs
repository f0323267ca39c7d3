//! Asks the workers how their hand-run projects differ from the app, and groups the answers by site.

use crate::common::{sites, task};
use crate::error::{CliError, Exit};
use crate::output::{self, format_names};
use anyhow::{bail, ensure};
use futures_util::{StreamExt as _, stream};
use longshore_api::instances::{self, Instance, InstanceState, SkipReason};
use longshore_api::nodes::{self, Node, NodeQuery};
use longshore_api::tasks::{self, Differences, TaskState};
use longshore_api::{Client, Code};
use longshore_archive::AppDir;
use longshore_state::Selector;
use longshore_wire::site_dir::SiteDir;
use longshore_wire::{Labels, shell_word};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Each worker runs Compose, and its answer may have a mebibyte.
const CONCURRENT_REQUESTS: usize = 16;
/// The label that tells the machines of one site apart.
const MACHINE_LABEL: &str = "machine";
/// A little more than a control node waits for the worker.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(310);

#[derive(Default)]
pub(super) struct Found {
    /// The sites with a machine that may have a project to adopt.
    pub(super) sites: Vec<Site>,
    /// The workers that are not connected, and may still have a project to adopt.
    pub(super) offline: BTreeSet<String>,
    /// The workers for which `site_dir` yields no directory, each with the reason.
    pub(super) unresolved: Vec<(String, String)>,
    /// The sites at which a task runs already, by their directory.
    pub(super) running: BTreeMap<String, RunningSite>,
}

pub(super) struct RunningSite {
    pub(super) flow: String,
    pub(super) workers: Vec<String>,
}

/// The workers that share a site directory.
pub(super) struct Site {
    pub(super) flow: String,
    /// The flow's `site_dir`, or the one that it is to get.
    pub(super) template: String,
    pattern: SiteDir,
    /// It follows from the cluster's labels, and never from what a worker answers.
    pub(super) dir: String,
    /// The workers that have a project to adopt, or have not said whether they do.
    machines: Vec<(Node, anyhow::Result<Differences>)>,
    /// The workers that have adopted theirs.
    pub(super) adopted: Vec<String>,
}

impl Site {
    pub(super) fn workers(&self) -> Vec<String> {
        self.machines.iter().map(|(node, _)| node.name.clone()).collect()
    }

    /// Returns the differences on which all machines agree.
    pub(super) fn differences(&self) -> anyhow::Result<&Differences> {
        let settings = |found: &Differences| {
            let differing = Vec::from_iter(found.variables.iter().filter(|(_, variable)| variable.differs));
            json!([differing, found.edits, found.files])
        };
        let mut agreed: Option<&Differences> = None;
        for (node, answer) in &self.machines {
            let found = answer.as_ref().map_err(|error| anyhow::anyhow!("{}: {error:#}", node.name))?;
            let first = *agreed.get_or_insert(found);
            ensure!(
                settings(first) == settings(found),
                "the machines {} have different settings, but would share this directory; {}",
                format_names(&self.workers()),
                self.advise_own_dirs()
            );
        }
        Ok(agreed.expect("`collect` returns no site without machines"))
    }

    pub(super) fn describe_adopted(&self) -> String {
        let (adopted, others) = (format_names(&self.adopted), format_names(&self.workers()));
        format!(
            "{adopted} has moved in with other settings than {others} has, but they would share this directory; {}",
            self.advise_own_dirs()
        )
    }

    /// Says how each machine gets its own directory and secrets, while the other sites keep theirs.
    fn advise_own_dirs(&self) -> String {
        let (head, rest) = self.template.rsplit_once("{{").unwrap_or_default();
        let (expression, tail) = rest.split_once("}}").unwrap_or_default();
        let (label, template) = match self.pattern.label_choices().last() {
            Some((label, Some(_))) => (label, String::new()),
            Some(_) if expression.contains("labels") && !expression.contains('|') => {
                let template = format!("{head}{{{{ labels.{MACHINE_LABEL} | default({}) }}}}{tail}", expression.trim());
                (MACHINE_LABEL, format!("set site_dir = \"{template}\" in app.toml, and "))
            }
            _ => return "give each its own with a second label in `site_dir`".to_owned(),
        };
        let command = |name: &String| {
            format!("`longshore node label {} {}`", shell_word(name), shell_word(&format!("{label}={name}")))
        };
        format!(
            "to give each its own, {template}run {}",
            Vec::from_iter(self.workers().iter().map(command)).join(" and ")
        )
    }

    /// Returns the selector with which a secret reaches this site alone.
    pub(super) fn selector(&self) -> anyhow::Result<String> {
        const ADVICE: &str = "or use --plain for a value that is no secret";
        ensure!(
            !self.pattern.reads_node_name() && self.pattern.labels().next().is_some(),
            "a secret needs a label that selects its site; set one with `longshore node label`, and use only labels in `site_dir`, {ADVICE}"
        );
        let mut tests = BTreeSet::new();
        for (node, answer) in &self.machines {
            let name = &node.name;
            ensure!(
                answer.as_ref().is_ok_and(|it| it.has_own_credential),
                "{name} cannot get a secret for its site, because it lacks its own credential; join it with a token, {ADVICE}"
            );
            let trusted: Labels = node.labels_set.parse().unwrap_or_default();
            let labels = sites::template_labels(node);
            for (label, other) in self.pattern.label_choices() {
                let label = other.filter(|_| labels.get(label).flatten().is_none()).unwrap_or(label);
                let Some(Some(value)) = trusted.get(label) else {
                    bail!(
                        "{name} cannot get a secret for its site, because the cluster has not set its label '{label}'; use `longshore node label`, {ADVICE}"
                    );
                };
                tests.insert(Selector::label_test(label, value));
            }
        }
        Ok(Vec::from_iter(tests).join(" && "))
    }
}

/// Asks the workers of all running instances of the app. `selector` chooses sites, by any of their workers.
pub(super) async fn collect(client: &Client, app: &AppDir, selector: Option<&str>) -> anyhow::Result<Found> {
    let nodes =
        BTreeMap::from_iter(client.call(nodes::LIST, []).await?.into_iter().map(|node| (node.id.clone(), node)));
    let query = NodeQuery { selector: selector.map(str::to_owned), ..NodeQuery::default() };
    let selected = BTreeSet::from_iter(client.call(nodes::LIST, []).query(&query).await?.into_iter().map(|it| it.name));
    if let Some(selector) = selector.filter(|_| selected.is_empty()) {
        return Err(CliError::new(Exit::NotFound, output::sanitize(&format!("no worker matches '{selector}'"))).into());
    }
    let adopts = |flow: &String| app.flows.get(flow).is_some_and(|flow| flow.settings.adopt.is_some());
    let mut instances = client.call(instances::LIST, []).await?;
    instances.retain(|it| it.app == app.name && adopts(&it.flow) && it.wanted != InstanceState::Stopped);
    if instances.is_empty() {
        let message = format!("the app '{}' has no instance that adopts; run `longshore apply` first", app.name);
        return Err(CliError::new(Exit::NotFound, message).into());
    }
    let (mut found, mut sites, mut asked) = (Found::default(), BTreeMap::new(), Vec::new());
    for instance in &instances {
        let template = site_dir(app, &instances, instance, &nodes)?;
        let pattern: SiteDir = template.parse()?;
        let mut placed = Vec::new();
        for (task, node) in
            instance.tasks.iter().filter(|it| it.assigned).filter_map(|it| Some((it, nodes.get(&it.node)?)))
        {
            match sites::resolve(&pattern, node) {
                Ok(dir) => placed.push((task, node, dir)),
                Err(error) if selected.contains(&node.name) => {
                    found.unresolved.push((node.name.clone(), error.to_string()))
                }
                Err(_) => {}
            }
        }
        for (_, node, dir) in placed.iter().filter(|(task, ..)| has_run(task)) {
            let site = RunningSite { flow: instance.flow.clone(), workers: Vec::new() };
            found.running.entry(dir.clone()).or_insert(site).workers.push(node.name.clone());
        }
        let wanted =
            BTreeSet::from_iter(placed.iter().filter(|(_, node, _)| selected.contains(&node.name)).map(|it| &it.2));
        for (task, node, dir) in placed.iter().filter(|(.., dir)| wanted.contains(dir)) {
            let (flow, template, pattern) = (instance.flow.clone(), template.clone(), pattern.clone());
            let site = Site { flow, template, pattern, dir: dir.clone(), machines: Vec::new(), adopted: Vec::new() };
            sites.entry(dir.clone()).or_insert(site);
            if !task::is_offline(task) {
                asked.push((*task, *node, dir.clone()));
            } else if task.hand_run || !task::has_run_before_outage(task) {
                found.offline.insert(node.name.clone());
            }
        }
        let skipped = instance.skipped.iter().filter(|group| group.reason == SkipReason::NotConnected);
        found.offline.extend(skipped.flat_map(|group| &group.nodes).filter(|it| selected.contains(*it)).cloned());
    }
    let ask = |(task, node, dir): (&tasks::Task, _, _)| {
        let call = client.call(tasks::DIFFERENCES, [&task.task]).timeout(REQUEST_TIMEOUT).without_retries();
        async move { (node, dir, call.await) }
    };
    let mut answers = stream::iter(asked).map(ask).buffered(CONCURRENT_REQUESTS);
    while let Some((node, dir, answer)) = answers.next().await {
        let (node, site): (&Node, _) = (node, sites.get_mut(&dir).expect("each task has a site"));
        match answer {
            Ok(answer) if answer.has_adopted => site.adopted.push(node.name.clone()),
            Ok(answer) if answer.project.is_none() => {}
            Err(error) if error.code() == Code::NotConnected => drop(found.offline.insert(node.name.clone())),
            Err(error) if error.code() == Code::Forbidden => return Err(error.into()),
            answer => site.machines.push((node.clone(), answer.map_err(Into::into))),
        }
    }
    Ok(Found { sites: sites.into_values().filter(|site| !site.machines.is_empty()).collect(), ..found })
}

/// Whether a task's own project runs, or did when its worker was last seen.
fn has_run(task: &tasks::Task) -> bool {
    !task.hand_run
        && (matches!(task.state, TaskState::Running | TaskState::Paused) || task::has_run_before_outage(task))
}

/// Returns the `site_dir` of an instance's flow. If it has none, chooses one by the label that tells its sites apart.
fn site_dir(
    app: &AppDir,
    all: &[Instance],
    instance: &Instance,
    nodes: &BTreeMap<String, Node>,
) -> anyhow::Result<String> {
    let settings = &app.flows[&instance.flow].settings;
    if let Some(template) = &settings.site_dir {
        return Ok(template.clone());
    }
    let has_siblings =
        app.flows.values().filter(|flow| flow.settings.adopt.is_some() || flow.settings.site_dir.is_some()).count() > 1;
    let parent = if has_siblings { format!("sites-{}", instance.flow) } else { "sites".to_owned() };
    let of_flow = || all.iter().filter(|other| other.flow == instance.flow);
    let tasks = of_flow().flat_map(|it| &it.tasks).filter(|task| task.assigned);
    let labels = Vec::from_iter(tasks.filter_map(|task| nodes.get(&task.node)).map(sites::template_labels));
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let of_adopt = settings.adopt.iter().flat_map(|template| template.split("labels.").skip(1));
    let of_adopt = of_adopt.filter_map(|rest| rest.split(|letter| !is_word(letter)).next());
    let mut candidates = ["site"].into_iter().chain(of_flow().filter_map(|it| it.per.as_deref())).chain(of_adopt);
    Ok(match candidates.find(|name| labels.iter().any(|labels| labels.get(name).flatten().is_some())) {
        Some(name) if name.chars().all(is_word) => format!("{parent}/{{{{ labels.{name} }}}}"),
        Some(name) => format!("{parent}/{{{{ labels['{name}'] }}}}"),
        None => format!("{parent}/{{{{ node.name }}}}"),
    })
}
