//! A flow's `site_dir`: the template that names each worker's directory in the app.
//!
//! It is a subset of the template language, so that control nodes can evaluate it without a template engine, and so
//! that it also says which of the app's directories are those of sites (docs/internals/decisions/0057-site-directories.md).

use crate::settings::TaskSettings;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

const MAX_TEMPLATE_BYTES: usize = 256;

/// A hash of the files of each site directory, by the directory's path in the app.
pub type SiteDigests = BTreeMap<String, String>;

/// A parsed `site_dir`, such as `sites/{{ labels.site }}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteDir {
    components: Vec<Component>,
}

/// One component of the path. It has at most one expression, so that a directory's name can be matched against it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Component {
    prefix: String,
    input: Option<Input>,
    suffix: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Input {
    Label { name: String, default: Option<Fallback> },
    NodeName,
}

/// What stands in for a missing label.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Fallback {
    Text(String),
    Label(String),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SiteDirError {
    #[error("`site_dir` must begin with a directory that holds the sites, as in \"sites/{{{{ labels.site }}}}\"")]
    NoParent,
    #[error("`site_dir` must be a short relative path inside the app, without '..'")]
    OutsideApp,
    #[error(
        "each part of `site_dir` may have one {{{{ labels.NAME }}}}, {{{{ labels.NAME | default('TEXT') }}}}, {{{{ labels.NAME | default(labels.OTHER) }}}} or {{{{ node.name }}}}, and no other expression"
    )]
    Expression,
    #[error("`site_dir` needs a value for the label '{0}'; set it with `longshore node label`")]
    MissingLabel(String),
    #[error("`site_dir` cannot use {0:?} as the name of a directory")]
    InvalidName(String),
}

impl SiteDir {
    /// Returns the directory of the worker with this name and these labels. It need not exist.
    ///
    /// # Errors
    /// Fails if a label is missing, or if a value is not the name of one directory.
    pub fn resolve<'a>(&self, worker: &str, label: impl Fn(&str) -> Option<&'a str>) -> Result<String, SiteDirError> {
        let mut names = Vec::new();
        for Component { prefix, input, suffix } in &self.components {
            let value = match input {
                None => "",
                Some(Input::NodeName) => worker,
                Some(Input::Label { name, default }) => {
                    let missing = |name: &String| SiteDirError::MissingLabel(name.clone());
                    match (label(name), default) {
                        (Some(value), _) => value,
                        (None, Some(Fallback::Text(text))) => text,
                        (None, Some(Fallback::Label(other))) => label(other).ok_or_else(|| missing(other))?,
                        (None, None) => return Err(missing(name)),
                    }
                }
            };
            let name = format!("{prefix}{value}{suffix}");
            if !is_dir_name(&name) {
                return Err(SiteDirError::InvalidName(name));
            }
            names.push(name);
        }
        Ok(names.join("/"))
    }

    /// Returns the start of `path` that has the form of a site directory, if it has one. That may be all of it.
    pub fn dir_of<'a>(&self, path: &'a str) -> Option<&'a str> {
        let mut names = path.split('/');
        let mut len = 0;
        for component in &self.components {
            len += names.next().filter(|name| component.matches(name))?.len() + 1;
        }
        Some(&path[..len - 1])
    }

    /// Returns the directory that holds all site directories.
    pub fn parent(&self) -> &str {
        &self.components[0].prefix
    }

    /// The number of components of a site directory's path.
    pub const fn depth(&self) -> usize {
        self.components.len()
    }

    /// Iterates over the names of the labels that it may read.
    pub fn labels(&self) -> impl Iterator<Item = &str> {
        self.label_choices().flat_map(|(name, other)| [Some(name), other]).flatten()
    }

    /// Iterates over the label of each expression, with the one that stands in for it.
    pub fn label_choices(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.components.iter().filter_map(|component| match &component.input {
            Some(Input::Label { name, default: Some(Fallback::Label(other)) }) => Some((&**name, Some(&**other))),
            Some(Input::Label { name, .. }) => Some((&**name, None)),
            _ => None,
        })
    }

    pub fn reads_node_name(&self) -> bool {
        self.components.iter().any(|component| component.input == Some(Input::NodeName))
    }
}

impl FromStr for SiteDir {
    type Err = SiteDirError;

    fn from_str(template: &str) -> Result<Self, SiteDirError> {
        if template.len() > MAX_TEMPLATE_BYTES {
            return Err(SiteDirError::OutsideApp);
        }
        let path = template.trim_start_matches("./").trim_end_matches('/');
        let components: Vec<Component> = path.split('/').map(Component::parse).collect::<Result<_, _>>()?;
        if components.len() < 2 || components[0].input.is_some() {
            return Err(SiteDirError::NoParent);
        }
        Ok(Self { components })
    }
}

impl Component {
    fn parse(text: &str) -> Result<Self, SiteDirError> {
        let (prefix, input, suffix) = match text.split_once("{{") {
            None if is_dir_name(text) => (text, None, ""),
            None => return Err(SiteDirError::OutsideApp),
            Some((prefix, rest)) => {
                let (expression, suffix) = rest.split_once("}}").ok_or(SiteDirError::Expression)?;
                (prefix, Some(Input::parse(expression).ok_or(SiteDirError::Expression)?), suffix)
            }
        };
        if [prefix, suffix].iter().any(|literal| literal.contains(['{', '}'])) {
            return Err(SiteDirError::Expression);
        }
        Ok(Self { prefix: prefix.to_owned(), input, suffix: suffix.to_owned() })
    }

    fn matches(&self, name: &str) -> bool {
        let value = name.strip_prefix(&self.prefix).and_then(|rest| rest.strip_suffix(&self.suffix));
        value.is_some_and(|value| value.is_empty() == self.input.is_none())
    }
}

impl Input {
    fn parse(expression: &str) -> Option<Self> {
        let (variable, default) = match expression.split_once('|') {
            None => (expression.trim(), None),
            Some((variable, filter)) => {
                let argument = filter.trim().strip_prefix("default(")?.strip_suffix(')')?;
                let fallback = match unquote(argument) {
                    Some("") => return None,
                    Some(text) => Fallback::Text(text.to_owned()),
                    None => Fallback::Label(parse_label(argument.trim())?),
                };
                (variable.trim(), Some(fallback))
            }
        };
        if variable == "node.name" && default.is_none() {
            return Some(Self::NodeName);
        }
        Some(Self::Label { name: parse_label(variable)?, default })
    }
}

/// Returns the name in `labels.NAME` or `labels['NAME']`.
fn parse_label(variable: &str) -> Option<String> {
    let is_word = |name: &&str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let name = match variable.strip_prefix("labels.") {
        Some(name) => Some(name).filter(is_word)?,
        None => unquote(variable.strip_prefix("labels[")?.strip_suffix(']')?)?,
    };
    (!name.is_empty()).then(|| name.to_owned())
}

fn unquote(text: &str) -> Option<&str> {
    let inner = ['"', '\''].iter().find_map(|quote| text.trim().strip_prefix(*quote)?.strip_suffix(*quote))?;
    (!inner.contains(['"', '\'', '\\'])).then_some(inner)
}

fn is_dir_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(|letter: char| letter.is_control() || "/\\".contains(letter))
}

/// Where the tasks of an instance find their site's files, on one side of a change. By default there is no `site_dir`.
#[derive(Debug, Default)]
pub struct SiteUse<'a> {
    dirs: Option<&'a SiteDigests>,
    /// See [`TaskSettings::needs_site_dir`].
    needs_dir: bool,
    /// What `site_dir` yields for each worker that has a task, by the worker's name.
    workers: BTreeMap<&'a str, Result<String, SiteDirError>>,
}

impl<'a> SiteUse<'a> {
    pub fn new(
        settings: &TaskSettings,
        dirs: &'a SiteDigests,
        workers: impl Iterator<Item = (&'a str, Result<String, SiteDirError>)>,
    ) -> Self {
        Self { dirs: Some(dirs), needs_dir: settings.needs_site_dir(), workers: workers.collect() }
    }

    /// Returns a worker's directory, if the app has it.
    fn existing_dir(&self, worker: &str) -> Option<&String> {
        self.workers.get(worker)?.as_ref().ok().filter(|dir| self.dirs.is_some_and(|dirs| dirs.contains_key(*dir)))
    }

    /// Warns of the workers that cannot start the task, of those that lose the directory which they had `before`, and of
    /// the directories that no task uses.
    pub fn warnings(&self, instance: &str, before: &Self) -> Vec<String> {
        let mut failures = BTreeMap::<String, Vec<&str>>::new();
        for (worker, error) in self.workers.iter().filter_map(|(worker, dir)| Some((worker, dir.as_ref().err()?))) {
            failures.entry(error.to_string()).or_default().push(worker);
        }
        let describe =
            |(error, workers): (_, Vec<_>)| format!("'{instance}' cannot start on {}: {error}", list(&workers));
        let mut warnings = Vec::from_iter(failures.into_iter().map(describe));
        let lacking = self.workers.iter().filter(|(worker, _)| self.needs_dir && self.existing_dir(worker).is_none());
        let lacking =
            Vec::from_iter(lacking.filter_map(|(worker, dir)| Some(format!("{worker} ({})", dir.as_ref().ok()?))));
        if !lacking.is_empty() {
            warnings
                .push(format!("'{instance}' cannot start on {}: the app has no such site directory", list(&lacking)));
        }
        let runs_plain_app = |worker: &&&str| {
            !self.needs_dir
                && self.workers.get(*worker).is_none_or(Result::is_ok)
                && self.existing_dir(worker).is_none()
        };
        let losing = before.workers.keys().filter(runs_plain_app);
        let losing = Vec::from_iter(losing.filter_map(|it| Some(format!("{it} ({})", before.existing_dir(it)?))));
        if !losing.is_empty() {
            let workers = list(&losing);
            warnings.push(format!("'{instance}' loses its site directory, and runs the plain app, on {workers}"));
        }
        let used = BTreeSet::from_iter(self.workers.keys().filter_map(|worker| self.existing_dir(worker)));
        let unused = Vec::from_iter(self.dirs.into_iter().flat_map(BTreeMap::keys).filter(|dir| !used.contains(dir)));
        if !unused.is_empty() {
            warnings.push(format!("no task of '{instance}' uses {}", list(&unused)));
        }
        warnings
    }
}

/// Joins the first few names, and counts the others.
fn list(names: &[impl AsRef<str>]) -> String {
    const MAX_NAMES: usize = 10;
    let first = Vec::from_iter(names.iter().take(MAX_NAMES).map(AsRef::as_ref)).join(", ");
    if names.len() > MAX_NAMES { format!("{first} and {} more", names.len() - MAX_NAMES) } else { first }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(template: &str, site: Option<&str>) -> Result<String, SiteDirError> {
        template.parse::<SiteDir>()?.resolve("w1", |name| site.filter(|_| name.starts_with("site")))
    }

    #[test]
    fn a_template_reads_labels_and_the_workers_name() {
        for (template, site, expected) in [
            ("sites/{{ labels.site }}", Some("ulm"), "sites/ulm"),
            ("./sites/shop-{{labels['site-id']}}.d/till/", Some("7"), "sites/shop-7.d/till"),
            ("sites/{{ labels.site | default(\"new\") }}/{{ node.name }}", None, "sites/new/w1"),
            ("sites/{{ labels.machine | default(labels.site) }}", Some("ulm"), "sites/ulm"),
            ("sites/{{ labels.site | default(labels.machine) }}", Some("ulm"), "sites/ulm"),
        ] {
            assert_eq!(resolve(template, site).as_deref(), Ok(expected));
            let path = format!("{expected}/conf/a");
            assert_eq!(template.parse::<SiteDir>().unwrap().dir_of(&path), Some(expected));
        }
        assert_eq!(resolve("sites/{{ labels.site }}", None), Err(SiteDirError::MissingLabel("site".into())));
        let pattern: SiteDir = "sites/shop-{{ labels.site }}".parse().unwrap();
        assert_eq!(["sites", "sites/shop-", "sites/other/a", "sites2/shop-a"].map(|it| pattern.dir_of(it)), [None; 4]);
    }

    #[test]
    fn neither_a_template_nor_a_label_leads_out_of_the_sites() {
        for template in ["../{{ labels.site }}", "/etc/{{ labels.site }}", "sites/{{ labels.site }}/..", "a//b", ""] {
            assert_eq!(resolve(template, Some("ulm")), Err(SiteDirError::OutsideApp), "{template}");
        }
        for site in ["..", ".", "../../etc", "a/b", "a\\b"] {
            assert_eq!(resolve("sites/{{ labels.site }}", Some(site)), Err(SiteDirError::InvalidName(site.into())));
        }
        assert_eq!(resolve("{{ labels.site }}/a", Some("ulm")), Err(SiteDirError::NoParent));
        for name in ["{{ secrets.a }}", "{{ labels.a | lower }}", "{% if 1 %}", "{{ node.name }}{{ node.name }}", "{{"]
        {
            assert_eq!(resolve(&format!("sites/{name}"), None), Err(SiteDirError::Expression), "{name}");
        }
    }

    #[test]
    fn a_lost_directory_an_unused_one_and_a_missing_label_are_named() {
        let dirs = |names: &[&str]| SiteDigests::from_iter(names.iter().map(|name| (name.to_string(), String::new())));
        let (old, new) = (dirs(&["s/ulm", "s/kiel"]), dirs(&["s/ulmm", "s/kiel"]));
        let workers = BTreeMap::from([
            ("w1", Ok("s/ulm".to_owned())),
            ("w2", Ok("s/kiel".to_owned())),
            ("w3", Err(SiteDirError::MissingLabel("site".into()))),
            ("w4", Ok("s/bonn".to_owned())),
        ]);
        let usage = |dirs, is_optional| {
            let settings = TaskSettings { site_dir_optional: Some(is_optional), ..TaskSettings::default() };
            SiteUse::new(&settings, dirs, workers.clone().into_iter())
        };
        let [before, after] = [&old, &new].map(|dirs| usage(dirs, true));
        assert_eq!(
            usage(&new, false).warnings("shop", &before)[1..],
            [
                "'shop' cannot start on w1 (s/ulm), w4 (s/bonn): the app has no such site directory",
                "no task of 'shop' uses s/ulmm"
            ]
        );
        assert_eq!(
            after.warnings("shop", &before),
            [
                "'shop' cannot start on w3: `site_dir` needs a value for the label 'site'; set it with `longshore node label`",
                "'shop' loses its site directory, and runs the plain app, on w1 (s/ulm)",
                "no task of 'shop' uses s/ulmm"
            ]
        );
        assert!(SiteUse::default().warnings("shop", &before)[0].ends_with("w1 (s/ulm), w2 (s/kiel)"));
    }
}
