//! Finds the settings in a site directory that Compose would ignore, so that the site would run on the app's values.

use super::Project;
use crate::compose::{entries, pairs};
use crate::dotenv::DOTENV_FILE;
use crate::interpolation::variables_in;
use crate::site::{ProjectEnv, SITE_ENV, SITE_FILE, read_site_env};
use std::collections::BTreeSet;
use std::path::Path;

/// The names that people try for a site's files, in any case, each with the right one.
const SPELLINGS: [(&str, &str); 7] = [
    (SITE_FILE, SITE_FILE),
    (SITE_ENV, SITE_ENV),
    ("compose.site.yml", SITE_FILE),
    ("docker-compose.site.yaml", SITE_FILE),
    ("docker-compose.site.yml", SITE_FILE),
    (".site.env", SITE_ENV),
    ("site.env.txt", SITE_ENV),
];

impl Project<'_> {
    /// Makes the checks of a site that need no run of Compose.
    pub(super) fn check_site_files(&self, dir: &str) -> Result<(), String> {
        let has = |name: &Path| self.root.join(dir).join(name).exists();
        let files = self.root.join(dir).read_dir().into_iter().flatten().flatten();
        let names = Vec::from_iter(files.map(|file| file.file_name().to_string_lossy().into_owned()));
        for name in &names {
            let right = SPELLINGS.iter().find(|(tried, right)| tried.eq_ignore_ascii_case(name) && right != name);
            if let Some((_, right)) = right {
                return Err(format!("{dir}/{name} would be ignored; rename it to {right}"));
            }
        }
        if has(SITE_ENV.as_ref()) && !self.selection.includes(&Path::new(dir).join(SITE_ENV)) {
            return Err(format!(
                "{dir}/{SITE_ENV} is excluded, so that site would run on the app's values; let git track it, or name it in `include`"
            ));
        }
        if names.is_empty() && self.settings.site_dir_optional == Some(false) {
            return Err(format!(
                "{dir} is empty; write the site's variables into {dir}/{SITE_ENV}, which may be empty"
            ));
        }
        let beside_project = [SITE_FILE, SITE_ENV].map(|name| self.dir.join(name));
        if let Some(path) = beside_project.iter().find(|path| !self.dir.as_os_str().is_empty() && has(path)) {
            return Err(format!("{dir}/{} would be ignored; move it to the top of {dir}", path.display()));
        }
        let own = read_site_env(&self.root.join(dir)).map_err(|error| format!("{dir}/{SITE_ENV}: {error}"))?;
        let own = own.unwrap_or_default();
        if let Some((line, remedy)) = own.find_fault() {
            return Err(format!("{dir}/{SITE_ENV}:{line}: Compose cannot read this line; {remedy}"));
        }
        let is_overridden =
            |name: &str, inputs: &BTreeSet<_>| self.settings.env.contains_key(name) && !inputs.contains(name);
        if let Some((name, _)) = own.inputs().iter().find(|(name, inputs)| is_overridden(name, inputs)) {
            return Err(format!(
                "{dir}/{SITE_ENV} sets {name}, but `env.{name}` in app.toml takes precedence; remove one of the two"
            ));
        }
        // Compose ignores that variable once it is given a file.
        let dotenvs = [ProjectEnv::read(&self.root, Some(dir), &[]).content, own];
        let has_variable =
            self.settings.env.contains_key("COMPOSE_FILE") || dotenvs.iter().any(|it| it.defines("COMPOSE_FILE"));
        if has(SITE_FILE.as_ref()) && has_variable && self.settings.compose.is_empty() {
            return Err(format!(
                "{dir}/{SITE_FILE} cannot be combined with COMPOSE_FILE; name the files in `compose` in app.toml"
            ));
        }
        Ok(())
    }

    /// Checks the project of the site `dir`, which `self` is.
    pub(super) fn check_nothing_is_ignored(&self, dir: &str) -> Result<(), String> {
        self.check_resets()?;
        if self.dir.as_os_str().is_empty() {
            return Ok(());
        }
        let project_dir = self.dir.display();
        let of_site = |path: &str| self.selection.root.join(dir).join(path).exists();
        let sources = Vec::from_iter(self.mounted_sources().chain(self.env_files()));
        if of_site(DOTENV_FILE) && !sources.iter().any(|it| self.app_path(it).is_some_and(|path| path == DOTENV_FILE)) {
            return Err(format!(
                "its {DOTENV_FILE} would be ignored, because Compose reads {project_dir}/{DOTENV_FILE}; rename it to {SITE_ENV}"
            ));
        }
        let own = longshore_input::read_text(self.root.join(SITE_FILE)).unwrap_or_default();
        let is_misplaced = |source: &&&str| {
            let is_missing = self.app_path(source).is_some_and(|path| !self.root.join(path).exists());
            is_missing && own.contains(source.trim_start_matches("./")) && self.root.join(source).exists()
        };
        match sources.iter().find(is_misplaced) {
            Some(source) => Err(format!(
                "'{source}' does not exist, because Compose resolves it from {project_dir}; write '{}{}'",
                "../".repeat(self.dir.components().count()),
                source.trim_start_matches("./")
            )),
            None => Ok(()),
        }
    }

    /// Compose does not reset an entry that the app has in a list, such as `- DEBUG=1`.
    fn check_resets(&self) -> Result<(), String> {
        let mut result = Ok(());
        let text = longshore_input::read_text(self.root.join(SITE_FILE)).unwrap_or_default();
        longshore_input::yaml::for_each_scalar(&text, |scalar| {
            if let ([services, service, key, name], Some("reset")) = (&scalar.keys[..], scalar.tag.as_deref())
                && self.model[services][service][key].is_array()
                && pairs(&self.model[services][service][key]).any(|(other, _)| other == name)
            {
                let advice =
                    if key == "environment" { format!("`{name}: null`") } else { format!("`{key}: !override`") };
                result = Err(format!(
                    "Compose ignores `!reset` for {name}, because the `{key}` of '{service}' is a list in the app; use {advice}"
                ));
            }
        });
        result
    }

    /// Refuses a variable in a site's `site.env` that nothing reads, but whose name is almost that of another.
    pub(super) fn check_spelling(&self, app: &Self, dir: &str) -> Result<(), String> {
        let Ok(Some(own)) = read_site_env(&app.root.join(dir)) else { return Ok(()) };
        let (model, dotenv) = (self.model.to_string(), ProjectEnv::read(&app.root, Some(dir), &app.files).content);
        let passed = entries(&self.model["services"]).flat_map(|(_, it)| pairs(&it["environment"]));
        let passed = passed.filter(|(_, value)| value.is_none()).map(|(name, _)| name);
        let (of_app, of_site) = (dotenv.inputs(), own.inputs());
        let inputs = of_app.values().chain(of_site.values()).flatten().map(String::as_str);
        let known = BTreeSet::from_iter(variables_in(&model).chain(dotenv.names()).chain(passed).chain(inputs));
        let letters = |name: &str| name.replace(|letter: char| letter.is_ascii_digit(), "");
        for name in own.names().filter(|name| !known.contains(name)) {
            // `PORT2` is no misspelling of `PORT`.
            let is_close = |other: &&&str| {
                letters(name) != letters(other)
                    && strsim::osa_distance(&name.to_uppercase(), &other.to_uppercase()) <= 1
            };
            if let Some(other) = known.iter().filter(|other| !of_site.contains_key(*other)).find(is_close) {
                return Err(format!(
                    "{SITE_ENV} sets {name}, which nothing reads; did you mean {other}? If it is right, set {other} there too"
                ));
            }
        }
        Ok(())
    }
}
