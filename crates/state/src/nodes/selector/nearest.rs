//! Suggests what was meant by a selector that matches no worker.

use super::Selector;
use crate::nodes::Nodes;
use std::collections::BTreeSet;

/// How alike two texts must be, from 0 to 1. Names such as `ulm-1` and `ulm-2` are.
const MIN_SIMILARITY: f64 = 0.75;

impl Selector {
    /// Returns the end of a message about a selector that matches nothing, or else an empty text. `forms` are selectors
    /// that would match, each `LABEL`, `LABEL=VALUE` or `name=NAME`.
    fn suggest(text: &str, forms: &mut dyn Iterator<Item = String>) -> String {
        let typed = text.to_lowercase().replace([' ', '"', '\''], "");
        let similarity = |form: &str| {
            let form = form.to_lowercase();
            let compare = strsim::normalized_damerau_levenshtein;
            match (typed.split_once('='), form.split_once('=')) {
                // `frozen=no` is the opposite of `frozen=yes`, not a way to spell it.
                (Some((_, "true" | "yes" | "1")), Some((_, "false" | "no" | "0"))) => 0.0,
                (Some((label, "true" | "yes" | "1")), Some((other, _))) => compare(label, other),
                // The same label must not make any two values look alike.
                (Some((label, value)), Some((other, wanted))) => {
                    0.75 * compare(value, wanted) + 0.25 * compare(label, other)
                }
                (None, Some((label, value))) => compare(&typed, value).max(compare(&typed, label)),
                (Some((label, _)), None) => compare(label, &form),
                (None, None) => compare(&typed, &form),
            }
        };
        let best = BTreeSet::from_iter(forms)
            .into_iter()
            .map(|form| (similarity(&form), form))
            .max_by(|one, other| one.0.total_cmp(&other.0));
        match best {
            Some((similarity, form)) if similarity >= MIN_SIMILARITY && form != text => {
                format!("; did you mean `{form}`?")
            }
            _ => String::new(),
        }
    }
}

impl Nodes {
    /// [`Selector::suggest`] with the names and labels of all workers.
    pub(crate) fn suggest_selector(&self, text: &str) -> String {
        let mut forms = self.workers().flat_map(|node| {
            let pairs = node.label_pairs().into_iter().chain([("name".to_owned(), Some(node.name.as_str()))]);
            pairs.map(|(label, value)| value.map(|value| format!("{label}={value}")).unwrap_or(label))
        });
        Selector::suggest(text, &mut forms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_form_is_suggested_only_if_it_is_near() {
        let suggest =
            |text| Selector::suggest(text, &mut ["name=ulm-1", "site=ulm", "pilot"].map(String::from).into_iter());
        for (text, form) in [
            ("ulm-1", "name=ulm-1"),
            ("site=Ulm", "site=ulm"),
            ("ulm", "site=ulm"),
            ("shop=ulm", "site=ulm"),
            ("pilot=true", "pilot"),
        ] {
            assert_eq!(suggest(text), format!("; did you mean `{form}`?"));
        }
        assert_eq!([suggest("frozen"), suggest("site=bonn")], ["", ""]);
        assert_eq!(Selector::suggest("frozen=yes", &mut ["frozen=no".to_owned()].into_iter()), "");
    }
}
