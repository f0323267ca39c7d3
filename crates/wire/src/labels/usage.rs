//! Which labels a flow's templates may read. Apply depends on the result, so a change here needs a feature level.

use crate::settings::TaskSettings;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The labels that some templates may read. It errs on the side of more.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelUse {
    names: BTreeSet<String>,
    /// Set if a template computes a name, or iterates over the labels.
    is_any: bool,
}

impl LabelUse {
    pub const ANY: Self = Self { names: BTreeSet::new(), is_any: true };

    /// The use of a flow. `of_files` is that of its template files, if they have been read.
    pub fn of(settings: &TaskSettings, of_files: Option<&Self>) -> Self {
        let mut usage =
            if settings.files.is_empty() { Self::default() } else { of_files.cloned().unwrap_or(Self::ANY) };
        let probe = settings.health.iter().flat_map(|health| health.probe.texts());
        let ports = settings.serves.values().map(|served| &served.port);
        let texts = settings.env.values().chain(settings.entry.first()).chain(ports).chain(&settings.adopt);
        for text in texts.chain(probe) {
            usage.add_template(text);
        }
        if let Some(pattern) = settings.site_pattern() {
            pattern.labels().for_each(|name| usage.add_name(name));
        }
        usage
    }

    pub fn is_empty(&self) -> bool {
        !self.is_any && self.names.is_empty()
    }

    pub fn includes(&self, name: &str) -> bool {
        self.is_any || self.names.contains(name)
    }

    pub fn add(&mut self, other: Self) {
        self.is_any |= other.is_any;
        self.names.extend(other.names);
    }

    pub fn add_template(&mut self, source: &str) {
        if !source.contains("{{") && !source.contains("{%") {
            return;
        }
        for (start, word) in source.match_indices("labels") {
            let rest = &source[start + word.len()..];
            // It is part of another word, or a key in the text around the expressions.
            if source[..start].ends_with(is_name_char) || rest.starts_with(is_name_char) || rest.starts_with(':') {
                continue;
            }
            match literal_name(rest) {
                Some(name) => self.add_name(name),
                None => self.is_any = true,
            }
        }
    }

    fn add_name(&mut self, name: &str) {
        self.names.extend(name.split(';').next().map(str::to_owned));
    }
}

/// Reads the name in `.NAME`, `["NAME"]` or `.get("NAME"`.
fn literal_name(text: &str) -> Option<&str> {
    if let Some(quoted) = text.strip_prefix('[').or_else(|| text.strip_prefix(".get(")) {
        let quote = quoted.chars().next().filter(|first| matches!(first, '"' | '\''))?;
        let (name, rest) = quoted[1..].split_once(quote)?;
        return (rest.starts_with([']', ')', ',']) && !name.contains('\\')).then_some(name);
    }
    let text = text.strip_prefix('.')?;
    let (name, rest) = text.split_at(text.find(|char| !is_name_char(char)).unwrap_or(text.len()));
    (!name.is_empty() && !rest.trim_start().starts_with('(')).then_some(name)
}

fn is_name_char(char: char) -> bool {
    char.is_alphanumeric() || char == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads_frozen(source: &str) -> bool {
        let mut usage = LabelUse::default();
        usage.add_template(source);
        usage.includes("frozen")
    }

    #[test]
    fn a_template_that_may_read_a_label_counts() {
        for source in [
            "{{ labels.site }} {{ labels.frozen.upper() }}",
            "{% if labels['frozen;since'] %}{% endif %}",
            "{{ labels.get(\"frozen\", 1) }}",
            "{{ labels[args.key] }}",
            "{{ labels['fro' ~ 'zen'] }}",
            "{{ labels.items () }}",
            "{% set all = labels %}",
        ] {
            assert!(reads_frozen(source), "{source}");
        }
    }

    #[test]
    fn other_labels_and_plain_text_do_not_count() {
        for source in ["{{ labels.site }} {{ labels['rack-id'] }}", "labels: {{ node.name }} extra_labels", "labels"] {
            assert!(!reads_frozen(source), "{source}");
        }
    }
}
