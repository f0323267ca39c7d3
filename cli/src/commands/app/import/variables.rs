//! Decides which of the sites' variables are secrets, and how each such secret reaches its variable.

use super::site::Choices;
use longshore_api::tasks::{Differences, SiteVariable};
use longshore_archive::credential::{is_credential, is_credential_name};
use longshore_wire::settings::TaskSettings;
use std::collections::{BTreeMap, BTreeSet};

/// A shorter password, such as `postgres`, is also the name of a user or a database.
const MIN_OTHER_BYTES: usize = 9;

/// The secrets from which the flow's `env` sets variables at every site. A site without a value then waits for one,
/// instead of starting with the app's sample.
#[derive(Default)]
pub(super) struct FlowSecrets {
    /// The name of each secret, by its variable.
    pub(super) by_variable: BTreeMap<String, String>,
}

impl FlowSecrets {
    /// Returns those that `app.toml` has.
    pub(super) fn of(settings: &TaskSettings) -> Self {
        let secret = |template: &str| {
            let name = template.strip_prefix("{{")?.strip_suffix("}}")?.trim().strip_prefix("secrets.")?;
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_').then(|| name.to_owned())
        };
        let direct = settings.env.iter().filter_map(|(name, template)| Some((name.clone(), secret(template)?)));
        Self { by_variable: direct.collect() }
    }

    /// Adds the passwords that differ at one of these sites, and that all of them have. `is_taken` tests a secret's name.
    pub(super) fn add_common(
        &mut self,
        sites: &[&Differences],
        (settings, choices): (&TaskSettings, &Choices),
        is_taken: impl Fn(&str) -> bool,
    ) {
        let passwords = sites.iter().flat_map(|site| &site.variables).filter(|(name, variable)| {
            variable.differs && !settings.env.contains_key(*name) && is_secret(choices, name, &variable.value)
        });
        for name in BTreeSet::from_iter(passwords.map(|(name, _)| name)) {
            // A URL with a password in it is written with that password's variable.
            let is_own = |site: &&Differences| {
                let is_set = |variable: &SiteVariable| !variable.value.is_empty();
                site.variables
                    .get(name)
                    .is_some_and(|it| is_set(it) && find_password_in(name, &it.value, site, choices).is_none())
            };
            let secret = format!("{:.60}", name.to_lowercase().trim_start_matches('_'));
            if sites.iter().all(is_own) && !is_taken(&secret) && self.by_variable.values().all(|it| *it != secret) {
                self.by_variable.insert(name.clone(), secret);
            }
        }
    }
}

pub(super) fn is_secret(choices: &Choices, name: &str, value: &str) -> bool {
    choices.is_secret(name).unwrap_or_else(|| is_credential(name, value)) && !value.is_empty()
}

/// A password of a site, as the only secret part of a text.
pub(super) struct Embedded<'a> {
    pub(super) before: &'a str,
    pub(super) variable: &'a str,
    pub(super) after: &'a str,
}

/// Finds another variable's password in the value of `name`, such as that in a URL.
pub(super) fn find_password_in<'a>(
    name: &str,
    text: &'a str,
    site: &'a Differences,
    choices: &Choices,
) -> Option<Embedded<'a>> {
    // Two variables with one value are still two secrets, each of which can be changed by itself.
    find_password(name, text, site, choices)
        .filter(|it| it.variable != name && !(it.before.is_empty() && it.after.is_empty()))
}

/// Finds the variable whose password makes the text of `name` secret. Changing that secret then changes the text too.
pub(super) fn find_password<'a>(
    name: &str,
    text: &'a str,
    site: &'a Differences,
    choices: &Choices,
) -> Option<Embedded<'a>> {
    let passwords = || site.variables.iter().filter(|(name, variable)| is_secret(choices, name, &variable.value));
    let found = passwords().filter_map(|(variable, SiteVariable { value, .. })| {
        // A user or a database may be named like the password.
        let in_url = text.find(&format!(":{value}@")).map(|colon| colon + 1);
        let start =
            in_url.or_else(|| text.find(value.as_str()).filter(|start| text.rfind(value.as_str()) == Some(*start)))?;
        let (before, after) = (&text[..start], &text[start + value.len()..]);
        let is_word = |letter: char| letter.is_alphanumeric();
        let is_whole = !before.ends_with(is_word) && !after.starts_with(is_word);
        // A password may begin with a user's name, and a list of keys may contain another variable's.
        let may_have_parts = in_url.is_some() || text == value || !is_credential_name(name);
        let has_other =
            |other: &String| other.len() >= MIN_OTHER_BYTES && (before.contains(other) || after.contains(other));
        let is_only_secret = may_have_parts
            && !is_credential("", &format!("{before}${{{variable}}}{after}"))
            && !passwords().any(|(_, other)| has_other(&other.value));
        (is_whole && is_only_secret).then_some(Embedded { before, variable, after })
    });
    // The variable with the password itself, and not one with a URL that has it.
    found.max_by_key(|it| it.before.len() + it.after.len())
}

impl Embedded<'_> {
    /// Returns the text as Compose reads it.
    pub(super) fn to_template(&self) -> String {
        let [before, after] = [self.before, self.after].map(|text| text.replace('$', "$$"));
        format!("{before}${{{}}}{after}", self.variable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_text_without_another_secret_is_written_with_a_password() {
        let variable = |value: &str| SiteVariable { value: value.to_owned(), differs: true, is_set_by_flow: false };
        let variables = [("AUTH_USER", "admin"), ("DB_PASSWORD", "Ulm-2024!"), ("API_KEY", "0123456789")];
        let variables = variables.map(|(name, value)| (name.to_owned(), variable(value))).into();
        let site = Differences { variables, ..Differences::default() };
        for (name, text, expected) in [
            ("URL", "pg://shop:Ulm-2024!@db/shop", Some("pg://shop:${DB_PASSWORD}@db/shop")),
            ("URL", "pg://shop:Ulm-2024!@db/0123456789", None),
            ("ADMIN_PASSWORD", "admin-Kiel", None),
            ("API_KEYS", "0123456789,old", None),
        ] {
            let found = find_password_in(name, text, &site, &Choices::default()).map(|it| it.to_template());
            assert_eq!(found.as_deref(), expected, "{text}");
        }
    }
}
