//! Template checks that run without a worker: names, syntax and variable references.

use super::engine::{Context, Engine, Syntax};
use super::{Inputs, MAX_ENV_BYTES, RenderError, Template, TemplateError, Templates};
use crate::app_toml::suggestion;
use crate::path;
use crate::settings_error::SettingsError;
use minijinja::Value;
use minijinja::value::Serde;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

/// Maximum number of entries in a flow's `env` table, and likewise in its `files` table.
const MAX_ENTRIES: usize = 256;
/// How long packing waits for one template. Fuel does not bound every operation, such as comparing nested lists.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The fields of each entry of `services`.
const SERVICE_FIELDS: [&str; 3] = ["address", "host", "port"];
/// The values of `arch` on Linux.
const ARCHITECTURES: [&str; 10] =
    ["x86_64", "aarch64", "arm", "x86", "riscv64", "powerpc64", "s390x", "loongarch64", "mips", "mips64"];

/// Validates the name of an environment variable in a flow's `env` table. The prefix `LONGSHORE_` is reserved.
pub(crate) fn check_variable_name(name: &str) -> Result<(), SettingsError> {
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if !is_word || !name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_') || name.len() > 128 {
        return Err(SettingsError::InvalidVariable);
    }
    if name.starts_with("LONGSHORE_") {
        return Err(SettingsError::ReservedVariable);
    }
    Ok(())
}

/// Checks that a name in a flow's `files` table is a relative path without `.` or `..` components.
pub(crate) fn check_file_name(name: &str) -> Result<(), SettingsError> {
    path::check(name.as_bytes()).map(drop).map_err(|_| SettingsError::InvalidFileName(name.to_owned()))
}

/// Validates the `env` and `files` tables of a manifest or a deployment, which need not originate from `app.toml`.
pub(crate) fn check_names(
    env: &BTreeMap<String, String>,
    files: &BTreeMap<String, String>,
) -> Result<(), SettingsError> {
    if env.len().max(files.len()) > MAX_ENTRIES {
        return Err(SettingsError::TooManyTemplates(MAX_ENTRIES));
    }
    if env.values().map(String::len).sum::<usize>() > MAX_ENV_BYTES {
        return Err(SettingsError::EnvTooLarge { kib: MAX_ENV_BYTES >> 10 });
    }
    env.keys().try_for_each(|name| check_variable_name(name))?;
    files.keys().chain(files.values()).try_for_each(|name| check_file_name(name))?;
    match files.keys().flat_map(|name| path::parents(name)).find(|parent| files.contains_key(*parent)) {
        Some(parent) => Err(SettingsError::FileAndDir(parent.to_owned())),
        None => Ok(()),
    }
}

/// The result of checking valid templates.
#[derive(Default)]
pub(crate) struct Findings {
    /// Whether workers before level 9 may fail to render a template, or render it differently.
    pub(crate) needs_extended_syntax: bool,
    /// What would render without an error, but wrongly. Only packing refuses it.
    pub(crate) mistakes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// Checks the templates of a flow that declares these arguments, secrets and upstreams.
pub(crate) fn check_templates(
    templates: &Templates<'_>,
    args: &BTreeMap<String, serde_json::Value>,
    secrets: &[&str],
    uses: &[&String],
) -> Result<Findings, TemplateError> {
    let services = uses.iter().map(|name| ((*name).clone(), SocketAddr::from((Ipv4Addr::LOCALHOST, 1)))).collect();
    let mut inputs = Inputs { args: args.clone(), services, ..Inputs::default() };
    let defaults = inputs.context();
    // The placeholder "1" is valid as a string, as a number and as a boolean.
    for value in inputs.args.values_mut() {
        if value.is_null() {
            *value = "1".into();
        }
    }
    let mut context = inputs.context();
    context.insert("secrets", Value::from(Serde(BTreeMap::from_iter(secrets.iter().map(|name| (name, "1"))))));
    let mut findings = Findings::default();
    templates.try_for_each(Syntax::Extended, |engine, template, source| {
        let secrets_ban = match template {
            Template::Executable(_) => Some("other users can see a command line; pass the secret in `env` or `files`"),
            Template::Probe(_) => Some("health checks are visible in status reports; pass the secret in `env`"),
            Template::Adopt(_) => Some("a project's name is visible in status reports"),
            Template::Port { .. } => Some("other users can see a port"),
            Template::Variable { .. } | Template::File { .. } => None,
        };
        let (owned_source, context) = (source.to_owned(), context.clone());
        engine
            .with_timeout(CHECK_TIMEOUT, move |engine| check_template(engine, &owned_source, context, secrets_ban))?;
        let program = engine.compile(source)?;
        findings.needs_extended_syntax |= program.needs_extended_syntax(&defaults);
        let locate = |line, reason| templates.with_location(template, RenderError { line, reason }).0;
        // The dry run has not reached these names, but other inputs may.
        let unknown_filters = program.filters().map(|(_, name)| name).filter(|name| !engine.has_filter(name));
        let unknown_tests = program.tests().filter(|name| !engine.has_test(name));
        let unknown_methods = program.methods().filter(|name| !engine.has_method(name));
        for name in unknown_filters.chain(unknown_tests).chain(unknown_methods).collect::<BTreeSet<_>>() {
            let reason =
                format!("'{name}' is not a known filter, test or method; rendering fails on a worker that reaches it");
            findings.warnings.push(locate(Some(line_of_reference(source, name)), reason));
        }
        for name in ["loop.previtem", "loop.nextitem"].into_iter().filter(|name| source.contains(name)) {
            let reason = format!("{name} is always undefined; index the list with loop.index0");
            findings.mistakes.push(locate(Some(line_of_reference(source, name)), reason));
        }
        let is_script =
            source.starts_with("#!") || matches!(template, Template::File { name, .. } if name.ends_with(".sh"));
        if is_script && let Some((line, _)) = program.filters().find(|(_, name)| *name == "quote") {
            let reason = "`quote` adds double quotes, in which a shell expands $ and `; use `shellquote`";
            findings.mistakes.push(locate(line, reason.to_owned()));
        }
        Ok(())
    })?;
    Ok(findings)
}

/// Checks the variables of one template, and renders it with placeholders. `secrets_ban` is the reason why it must not
/// use secrets, if any.
fn check_template(
    engine: &mut Engine,
    source: &str,
    mut context: Context,
    secrets_ban: Option<&str>,
) -> Result<(), RenderError> {
    let methods: BTreeSet<&str> = engine.compile(source)?.methods().collect();
    let names = engine.referenced_variables(source)?;
    // MiniJinja reports `labels.items()` as the variable `labels.items`.
    let names = names.iter().map(|name| match name.rsplit_once('.') {
        Some((receiver, method)) if methods.contains(method) => receiver,
        _ => name,
    });
    let mut labels = BTreeMap::new();
    for name in names {
        check_reference(source, name, &context, secrets_ban)?;
        labels.extend(name.strip_prefix("labels.").map(|label| (label, "1")));
    }
    context.insert("labels", Value::from(Serde(labels)));
    engine.dry_run(source, context)
}

/// Returns the top-level variables that a text would use as a template, or `None` if it uses none or is not a template.
pub(crate) fn referenced_roots(text: &str) -> Option<BTreeSet<String>> {
    if !text.contains("{{") && !text.contains("{%") {
        return None;
    }
    let names = Engine::run(Syntax::Extended, |engine| engine.referenced_variables(text).ok()).ok()??;
    let roots: BTreeSet<String> = names.iter().filter_map(|name| name.split('.').next()).map(str::to_owned).collect();
    if roots.is_empty() { None } else { Some(roots) }
}

/// Renders an executable's template for each architecture. The result is empty if the template needs other inputs.
pub(crate) fn render_per_architecture(source: &str) -> Vec<String> {
    let render = |engine: &mut Engine, arch: &str| {
        let platform = Value::from(Serde(BTreeMap::from([("arch", arch), ("os", "linux")])));
        let context = BTreeMap::from([("node", platform.clone()), ("labels", platform)]);
        let source = source.to_owned();
        engine.with_timeout(CHECK_TIMEOUT, move |engine| engine.render(&source, context)).ok()
    };
    Engine::run(Syntax::Extended, |engine| ARCHITECTURES.iter().filter_map(|arch| render(engine, arch)).collect())
        .unwrap_or_default()
}

/// Checks that a dotted variable reference in `source` is allowed and exists, and suggests a correction if not.
fn check_reference(source: &str, name: &str, context: &Context, secrets_ban: Option<&str>) -> Result<(), RenderError> {
    let reject = |reason| Err(RenderError { line: Some(line_of_reference(source, name)), reason });
    let mut parts = name.split('.');
    let root = parts.next().unwrap_or_default();
    if let ("secrets", Some(reason)) = (root, secrets_ban) {
        return reject(format!("secrets are not allowed here, because {reason}"));
    }
    let Some(table) = context.get(root) else {
        return reject(format!(
            "unknown name '{root}'; {}",
            suggestion(root, &Vec::from_iter(context.keys().copied()))
        ));
    };
    let Some(key) = parts.next() else { return Ok(()) };
    if root == "labels" {
        return Ok(());
    }
    let known: Vec<String> = table.try_iter().into_iter().flatten().map(|key| key.to_string()).collect();
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    if known.contains(&key) {
        return match parts.next() {
            Some(field) if root == "services" && !SERVICE_FIELDS.contains(&field) => {
                reject(format!("unknown name '{name}'; {}", suggestion(field, &SERVICE_FIELDS)))
            }
            _ => Ok(()),
        };
    }
    // Jinja parses `secrets.db-password` as a subtraction.
    if let Some(full_name) =
        known.iter().find(|name| name.strip_prefix(key).is_some_and(|rest| rest.starts_with(['-', '.'])))
    {
        return reject(format!("unknown name '{root}.{key}'; write {root}[\"{full_name}\"]"));
    }
    reject(match root {
        "args" => format!("the flow has no argument '{key}'; declare it in `args` or `required.args`"),
        "services" => format!("the flow uses no service under the name '{key}'; declare it in `uses`"),
        "secrets" => format!("the flow has no secret '{key}'; declare it in `secrets`"),
        _ => format!("unknown name '{root}.{key}'; {}", suggestion(key, &known)),
    })
}

/// Returns the first line on which `name` occurs inside a tag. MiniJinja does not report the positions of names.
fn line_of_reference(source: &str, name: &str) -> usize {
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let is_reference = |offset: &usize| {
        let before = &source[..*offset];
        let after = &source[offset + name.len()..];
        let last = |marks: [&str; 2]| marks.map(|mark| before.rfind(mark)).into_iter().max();
        !before.ends_with(is_word)
            && !before.ends_with('.')
            && !after.starts_with(is_word)
            && last(["{{", "{%"]) > last(["}}", "%}"])
    };
    let offset = source.match_indices(name).map(|(offset, _)| offset).find(is_reference).unwrap_or(0);
    1 + source[..offset].matches('\n').count()
}
