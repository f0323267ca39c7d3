//! Finds the key that an error in a file is about, and gives an example of it.

use crate::Config;
use toml::de::{DeTable, DeValue};

/// The examples for the keys whose default is empty or does not show the format. All others show their default.
const EXAMPLES: &[(&str, &str)] = &[
    ("node.name", r#""edge-7""#),
    ("node.roles", r#"["worker"]"#),
    ("node.labels", r#""edge;site=koeln""#),
    ("cluster.name", r#""prod""#),
    ("cluster.discovery", r#"["longshore://cluster.example.com"]"#),
    ("auth.secret_file", r#""worker.secret""#),
    ("auth.credential", r#""worker""#),
    ("auth.worker_secret_file", r#""worker.secret""#),
    ("auth.worker_credential", r#""worker""#),
    ("auth.verifiers_file", r#""verifiers.json""#),
    ("tls.cert_file", r#""tls.crt""#),
    ("tls.key_file", r#""tls.key""#),
    ("tls.key_password_file", r#""tls.password""#),
    ("tls.ca_file", r#""ca.pem""#),
    ("tls.pin_file", r#""peer.pem""#),
    ("proxy.url", r#""http://proxy.example.com:3128""#),
    ("proxy.no_proxy", r#"["example.com"]"#),
    ("api.socket", r#""/run/longshore/api.sock""#),
    ("dns.nameservers", r#"["10.0.0.53"]"#),
    ("worker.users", r#"["postgres"]"#),
    ("worker.exec", r#"["uptime"]"#),
    ("worker.forward", "[22]"),
    ("worker.shell", "true"),
    ("worker.site_listen", r#""0.0.0.0:8141""#),
    ("worker.files", r#"["/srv/data"]"#),
    ("worker.download_rate", r#""512KiB""#),
    ("worker.outbox", r#""1GiB""#),
    ("worker.metered", "true"),
    ("worker.journal", "true"),
    ("snapshots.folder", r#""/var/backups/longshore""#),
];

/// Shows how to set the key at byte `offset` of a file, also if it is in the wrong section. Quotes nothing of the file,
/// which may hold a password.
pub(super) fn advice(text: &str, offset: usize) -> Option<String> {
    let (document, _) = DeTable::parse_recoverable(text);
    let (written_section, name) = find_key(text, document.get_ref(), offset)?;
    let defaults = Config::default().to_redacted_toml().parse::<toml::Table>().ok()?;
    let find = |section: &str| Some((section.to_owned(), example(&defaults, section, name)?));
    let (section, value) = find(written_section).or_else(|| {
        let mut elsewhere = defaults.keys().filter_map(|section| find(section));
        let only = elsewhere.next();
        if elsewhere.next().is_none() { only } else { None }
    })?;
    Some(format!("an example of {section}.{name} is `{name} = {value}`, under [{section}]"))
}

fn example(defaults: &toml::Table, section: &str, name: &str) -> Option<String> {
    match EXAMPLES.iter().find(|(key, _)| key.split_once('.') == Some((section, name))) {
        Some((_, value)) => Some((*value).to_owned()),
        None => Some(defaults.get(section)?.get(name)?.to_string()),
    }
}

/// Returns the section and the name of the key whose lines contain `offset`. The section is empty above the first one.
fn find_key<'a>(text: &str, document: &'a DeTable<'_>, offset: usize) -> Option<(&'a str, &'a str)> {
    let mut keys = Vec::new();
    for (section, value) in document {
        match value.get_ref() {
            DeValue::Table(table) => keys.extend(table.iter().map(|(name, value)| (&**section.get_ref(), name, value))),
            _ => keys.push(("", section, value)),
        }
    }
    let earlier = keys.into_iter().filter(|(_, name, _)| name.span().start <= offset);
    let (section, name, value) = earlier.max_by_key(|(_, name, _)| name.span().start)?;
    let has_left_its_line = text.get(value.span().end..offset).is_some_and(|between| between.contains('\n'));
    (!has_left_its_line).then_some((section, name.get_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_a_valid_example() {
        let defaults = toml::Table::try_from(Config::default()).unwrap();
        for key in super::super::keys_by_variable().into_values() {
            let (section, name) = key.split_once('.').unwrap();
            if section != "listen" && key != "control.feature_level" {
                let value = example(&defaults, section, name).expect(&key);
                assert!(!["[]", "\"\""].contains(&value.as_str()), "{key}");
                toml::from_str::<Config>(&format!("{key} = {value}")).expect(&key);
            }
        }
    }
}
