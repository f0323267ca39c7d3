//! Compose's interpolation, read backwards: which variables a text uses, and which value would yield a known result.

use std::collections::BTreeMap;

/// The values of variables, by name.
pub type Values = BTreeMap<String, String>;

/// Iterates over the names of the variables that a text may read, including those in defaults.
pub fn variables_in(text: &str) -> impl Iterator<Item = &str> {
    let references = text.split("$$").flat_map(|piece| piece.split('$').skip(1));
    references.map(|rest| split_name(rest.strip_prefix('{').unwrap_or(rest)).0).filter(|name| !name.is_empty())
}

fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return ("", text);
    }
    text.split_at(text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len()))
}

/// A text in which each variable stands for its value or for a literal default.
#[derive(Debug)]
pub struct Pattern<'a>(Vec<Part<'a>>);

#[derive(Debug, Clone, Copy)]
enum Part<'a> {
    Text(&'a str),
    Variable { name: &'a str, default: &'a str, replaces_empty: bool },
}

impl<'a> Pattern<'a> {
    /// Returns `None` for a text that is invalid, or has a form such as `${A:+b}` or `${A:-${B}}`, whose result does not
    /// show the variable's value.
    pub fn parse(mut text: &'a str) -> Option<Self> {
        let mut parts = Vec::new();
        while let Some((head, rest)) = text.split_once('$') {
            let part;
            (part, text) = match (rest.strip_prefix('{'), split_name(rest)) {
                (Some(braced), _) => {
                    let (expression, tail) = braced.split_once('}')?;
                    (Part::parse(expression)?, tail)
                }
                (None, ("", _)) => (Part::Text("$"), rest.strip_prefix('$').unwrap_or(rest)),
                (None, (name, tail)) => (Part::Variable { name, default: "", replaces_empty: false }, tail),
            };
            parts.extend([Part::Text(head), part]);
        }
        parts.push(Part::Text(text));
        Some(Self(parts))
    }

    /// Iterates over each use of a variable.
    pub fn variables(&self) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter_map(|part| part.name())
    }

    pub fn render(&self, values: &Values) -> String {
        self.0.iter().map(|part| part.render(|name| values.get(name).map(String::as_str))).collect()
    }

    /// Returns the value of one variable with which this yields `result`, while the others have their `values`.
    pub fn solve<'t>(&self, variable: &str, result: &'t str, values: &Values) -> Option<&'t str> {
        let known = |name: &str| values.get(name).map(String::as_str);
        let is_other = |part: &&Part| part.name() != Some(variable);
        let start = self.0.iter().take_while(is_other).map(|part| part.render(known).len()).sum::<usize>();
        let fixed = self.0.iter().filter(is_other).map(|part| part.render(known).len()).sum::<usize>();
        let uses = self.variables().filter(|name| *name == variable).count();
        let value = result.get(start..start + result.len().checked_sub(fixed)?.checked_div(uses)?)?;
        let solved =
            self.0.iter().map(|part| part.render(|name| if name == variable { Some(value) } else { known(name) }));
        (solved.collect::<String>() == result).then_some(value)
    }
}

impl<'a> Part<'a> {
    /// Parses what is between `${` and `}`.
    fn parse(expression: &'a str) -> Option<Self> {
        let (name, rest) = split_name(expression);
        let operation = rest.strip_prefix(':').unwrap_or(rest);
        let default = if rest.is_empty() || operation.starts_with('?') { "" } else { operation.strip_prefix('-')? };
        let is_simple = !name.is_empty() && !rest.contains(['$', '{']);
        is_simple.then_some(Self::Variable { name, default, replaces_empty: rest.starts_with(':') })
    }

    const fn name(self) -> Option<&'a str> {
        if let Self::Variable { name, .. } = self { Some(name) } else { None }
    }

    fn render<'v>(self, value_of: impl Fn(&str) -> Option<&'v str>) -> &'v str
    where
        'a: 'v,
    {
        match self {
            Self::Text(text) => text,
            Self::Variable { name, default, replaces_empty } => {
                value_of(name).filter(|value| !(replaces_empty && value.is_empty())).unwrap_or(default)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_names_its_variables_but_not_its_escapes() {
        assert_eq!(Vec::from_iter(variables_in("$A $$B ${C:-${D_1}} $$$E $1 $")), ["A", "C", "D_1", "E"]);
    }

    #[test]
    fn a_result_shows_the_value_of_one_variable() {
        let values = Values::from([("USER".to_owned(), "shop".to_owned())]);
        for (text, result, expected) in [
            ("${X}", "7", Some("7")),
            ("${X:-19}", "", None),
            ("${X-19}", "", Some("")),
            ("pg://$USER:${X:?set it}@db/$$x", "pg://shop:a@b:c@db/$x", Some("a@b:c")),
            ("pg://$USER:${X}@db", "pg://root:a@db", None),
            ("$X-$X", "ä-ä", Some("ä")),
            ("$X-$X", "a-b", None),
            ("${OTHER:-a}", "b", None),
        ] {
            assert_eq!(Pattern::parse(text).unwrap().solve("X", result, &values), expected, "{text}");
        }
        assert!(["${X:+a}", "${X:-${Y}}", "${X", "${}"].iter().all(|text| Pattern::parse(text).is_none()));
    }
}
