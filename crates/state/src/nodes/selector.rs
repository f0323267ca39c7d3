//! Selectors: expressions that match nodes by their labels and fields.
//!
//! ```text
//! selector = [ any ]                      an empty selector matches every node
//! any      = all *( "||" all )            logical or
//! all      = test *( "&&" test )          logical and; binds tighter than ||
//! test     = "!" test / "(" any ")" / name [ match value / order number ]
//! match    = "=" / "==" / "!=" / "~" / "!~"
//! order    = "<" / "<=" / ">" / ">="
//! name     = word                         a field, otherwise a label; always a label if quoted
//! value    = word
//! word     = characters except whitespace and ! = ~ < > & | ( ) , ' " / text in quotes
//! ```
//!
//! `gpu` matches nodes that have the label `gpu`, with any value. `dc=eu` matches those whose label `dc` has the value
//! `eu`, and `dc!=eu` all others, including those without the label. `name~"edge-*"` matches a glob pattern, in which
//! `*` stands for any text and `?` for one character. A label's keys are written as in the configuration:
//! `core;group=group1`.
//!
//! `ram<16` is unknown for a node whose `ram` is missing or not a number, and so is its negation, as with NULL in SQL.
//!
//! **Stored selectors keep their meaning.** The original grammar had only `=`, `!=` and `~`, and parsed `ram<16` as a
//! label name. Stored text is therefore parsed with that grammar if possible, and a comparison is stored as `ram < 16`,
//! which that grammar rejects.

mod nearest;
mod number;
mod parse;
mod trusted;

use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::task::NodeState;
use longshore_wire::{Code, Failure};
use number::Number;
use parse::Grammar;
use std::cmp::Ordering;
use std::fmt;

/// Length limit of a selector's text.
pub const MAX_SELECTOR_BYTES: usize = 4096;

/// Looks up a label of one node, as [`Node::label`] does.
pub(crate) type LabelLookup<'a> = dyn Fn(&str) -> Option<Option<&'a str>> + 'a;

/// A parsed node selector: a boolean expression over labels and fields, such as `dc=eu && !gpu`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selector {
    /// The selector's text, as it is displayed and stored.
    text: Box<str>,
    /// The parsed expression; `None` for the empty selector, which matches every node.
    expr: Option<Expr>,
}

/// A node of a selector's syntax tree.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Expr {
    /// Logical or (`||`) of the operands.
    Any(Vec<Expr>),
    /// Logical and (`&&`) of the operands.
    All(Vec<Expr>),
    Not(Box<Expr>),
    /// The node has this label.
    Has(String),
    /// Compares a label or field with a pattern.
    Compare(Subject, Pattern),
}

/// The left-hand side of a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Subject {
    /// The value of the node's label with this name.
    Label(String),
    Field(Field),
}

/// A node property that selectors can compare, named as in `longshore node list -o json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Name,
    Id,
    ShortId,
    Role,
    /// The node's displayed state, such as `ready`.
    State,
    DesiredState,
    /// The Longshore release that the node runs.
    Version,
}

/// The operator and right-hand side of a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Pattern {
    /// Matches exactly this text.
    Equal(String),
    /// Matches this glob pattern.
    Like(String),
    /// A numeric comparison such as `>= 16`: matches a value whose ordering relative to the number is one of those
    /// listed.
    Order(&'static [Ordering], Number),
}

/// The node fields that selectors can compare, by their names in the selector syntax.
const FIELDS: [(&str, Field); 7] = [
    ("name", Field::Name),
    ("id", Field::Id),
    ("short_id", Field::ShortId),
    ("role", Field::Role),
    ("state", Field::State),
    ("wanted", Field::DesiredState),
    ("version", Field::Version),
];

impl Selector {
    /// Parses a selector that a user has typed. Its `Display` form is the text to store.
    ///
    /// # Errors
    /// [`Code::Invalid`] with the position of the error, the text there, and a hint.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let expr = parse::parse(text, Grammar::Strict)?;
        let text = parse::space_comparisons(text.trim());
        parse::check_length(&text)?;
        Ok(Self { text: text.into(), expr })
    }

    /// Parses a stored selector with the original grammar if possible, and otherwise with the extended one.
    fn parse_stored(text: &str) -> Result<Self, Failure> {
        let expr = parse::parse(text, Grammar::Original).or_else(|_| parse::parse(text, Grammar::Extended))?;
        Ok(Self { text: text.trim().into(), expr })
    }

    /// Checks that a stored selector uses only the original grammar, which every feature level supports.
    pub(crate) fn check_original(text: &str) -> Result<(), Failure> {
        parse::parse(text, Grammar::Original).map(drop)
    }

    /// Writes the test for one value of a label as an operator would type it: with quotes only where they are needed.
    pub fn label_test(name: &str, value: &str) -> String {
        let is_word = |text: &str| text.chars().all(|letter| letter.is_alphanumeric() || "_-.".contains(letter));
        let quote = |text: &str| if text.contains('"') { format!("'{text}'") } else { format!("\"{text}\"") };
        let is_field = FIELDS.iter().any(|(field, _)| *field == name);
        let name = if is_word(name) && !is_field { name.to_owned() } else { quote(name) };
        format!("{name}={}", if is_word(value) { value.to_owned() } else { quote(value) })
    }

    /// Whether a stored selector is valid, but not in the original grammar.
    pub fn is_extended(text: &str) -> bool {
        Self::check_original(text).is_err() && Self::parse_stored(text).is_ok()
    }

    /// Parses the stored selector of a flow.
    ///
    /// # Errors
    /// If it is invalid, or depends on node states. Those change on their own, and each change would move the tasks.
    pub fn parse_for_flow(text: &str) -> Result<Self, Failure> {
        let selector = Self::parse_stored(text)?;
        if selector.expr.as_ref().is_some_and(Expr::depends_on_state) {
            let message = format!(
                "the selector `{selector}` of a flow cannot use `state` or `wanted`, because its tasks would move with each change; tasks are only assigned to ready workers anyway"
            );
            return Err(Failure::new(Code::Invalid, message));
        }
        Ok(selector)
    }

    /// Whether the selector matches this node, whose displayed state is `state`.
    pub fn matches(&self, node: &Node, state: NodeState) -> bool {
        self.matches_with(node, state, &|name| node.label(name))
    }

    /// Like [`Selector::matches`], for a caller that has a faster way to the node's labels.
    pub(crate) fn matches_with(&self, node: &Node, state: NodeState, labels: &LabelLookup) -> bool {
        self.expr.as_ref().is_none_or(|expr| expr.matches(node, state, labels) == Some(true))
    }

    /// Whether the selector only asks for the presence of one label.
    pub(crate) const fn is_label(&self) -> bool {
        matches!(self.expr, Some(Expr::Has(_)))
    }

    /// The error for a command whose selector matches no node.
    pub fn no_match_error(&self) -> Failure {
        Failure::new(
            Code::NotFound,
            format!("no node matches `{self}`; `longshore node list` shows all nodes with their labels"),
        )
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Nodes {
    /// The nodes that a selector matches, sorted by name.
    pub fn select(&self, selector: &Selector) -> Vec<&Node> {
        let mut nodes: Vec<&Node> = self.iter().filter(|node| selector.matches(node, self.node_state(node))).collect();
        nodes.sort_by(|a, b| (&a.name, a.short_id).cmp(&(&b.name, b.short_id)));
        nodes
    }
}

impl Expr {
    /// Evaluates the expression in three-valued logic, calling `leaf` for each leaf. `None` means unknown.
    fn evaluate(&self, leaf: &impl Fn(&Self) -> Option<bool>) -> Option<bool> {
        match self {
            Self::Any(operands) | Self::All(operands) => {
                let decisive = matches!(self, Self::Any(_));
                let mut result = Some(!decisive);
                for expr in operands {
                    match expr.evaluate(leaf) {
                        Some(value) if value == decisive => return Some(decisive),
                        Some(_) => (),
                        None => result = None,
                    }
                }
                result
            }
            Self::Not(expr) => expr.evaluate(leaf).map(|value| !value),
            Self::Has(_) | Self::Compare(..) => leaf(self),
        }
    }

    /// Whether the expression matches a node; `None` if the result depends on a number that the node does not have.
    fn matches(&self, node: &Node, state: NodeState, labels: &LabelLookup) -> Option<bool> {
        match self {
            Self::Any(_) | Self::All(_) | Self::Not(_) => self.evaluate(&|expr| expr.matches(node, state, labels)),
            Self::Has(label) => Some(labels(label).is_some()),
            Self::Compare(Subject::Label(label), Pattern::Order(accepted, bound)) => {
                Some(accepted.contains(&Number::parse(labels(label)??)?.cmp(bound)))
            }
            Self::Compare(Subject::Label(label), pattern) => {
                Some(labels(label).is_some_and(|value| pattern.matches(value.unwrap_or_default())))
            }
            Self::Compare(Subject::Field(field), pattern) => Some(field.matches(node, state, pattern)),
        }
    }

    /// Whether the expression tests a node's current or desired state.
    fn depends_on_state(&self) -> bool {
        match self {
            Self::Any(operands) | Self::All(operands) => operands.iter().any(Self::depends_on_state),
            Self::Not(expr) => expr.depends_on_state(),
            Self::Compare(Subject::Field(field), _) => matches!(field, Field::State | Field::DesiredState),
            Self::Has(_) | Self::Compare(Subject::Label(_), _) => false,
        }
    }
}

impl Field {
    fn matches(self, node: &Node, state: NodeState, pattern: &Pattern) -> bool {
        match self {
            Self::Name => pattern.matches(&node.name),
            Self::Id => pattern.matches(&node.id.to_string()),
            Self::ShortId => pattern.matches(&node.short_id.to_string()),
            Self::Role => node.roles.iter().any(|role| pattern.matches(role.name())),
            Self::State => pattern.matches(&state.to_string()),
            Self::DesiredState => node.is_worker() && pattern.matches(node.desired_state.name()),
            Self::Version => pattern.matches(node.version()) || pattern.matches(&node.release),
        }
    }
}

impl Pattern {
    fn matches(&self, text: &str) -> bool {
        match self {
            Self::Equal(value) => value == text,
            Self::Like(pattern) => matches_glob(text, pattern),
            Self::Order(accepted, bound) => {
                Number::parse(text).is_some_and(|number| accepted.contains(&number.cmp(bound)))
            }
        }
    }
}

/// Whether `text` matches a glob pattern with `*` and `?`.
fn matches_glob(text: &str, pattern: &str) -> bool {
    let mut text = text.chars();
    let mut pattern = pattern.chars();
    // The remaining text and pattern after the last `*`. On a mismatch, that `*` consumes one more character.
    let mut after_star = None;
    loop {
        let before = text.clone();
        match (pattern.next(), text.next()) {
            (None, None) => return true,
            (Some('*'), _) => {
                text = before;
                after_star = Some((text.clone(), pattern.clone()));
            }
            (Some('?'), Some(_)) => (),
            (Some(expected), Some(actual)) if expected == actual => (),
            _ => {
                let Some((mut text_rest, pattern_rest)) = after_star else { return false };
                if text_rest.next().is_none() {
                    return false;
                }
                text = text_rest.clone();
                pattern = pattern_rest.clone();
                after_star = Some((text_rest, pattern_rest));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::registry::tests::worker;

    /// Whether `selector` matches a ready worker named `edge-7` that has these labels.
    fn selects(selector: &str, labels: &str) -> bool {
        let node = worker("edge-7", labels);
        Selector::parse(selector).unwrap().matches(&node, NodeState::Ready)
    }

    #[test]
    fn selector_matches_labels_and_fields() {
        let labels = "core;group=group1;master, dc=eu-1, gpu, state=odd";
        for matching in [
            "",
            " ",
            "core",
            "core;group=group1",
            "core;master && dc",
            "dc=eu-1",
            "dc~eu-*",
            "dc!=us-1",
            "nothing!=1",
            "!lab",
            "!(lab || tape)",
            "lab || dc=eu-1 && gpu",
            "name=edge-7",
            "name~\"e*-?\" && role=worker",
            "short_id=1",
            "state=ready && wanted=ready",
            "\"state\"=odd",
            "gpu=''",
        ] {
            assert!(selects(matching, labels), "{matching}");
        }
        for non_matching in [
            "lab",
            "core;group=group2",
            "core;slave",
            "dc=eu",
            "dc~eu",
            "dc!=eu-1",
            "!gpu",
            "(lab || dc=eu-1) && !gpu",
            "name~edge-??",
            "state=standby",
            "\"state\"=ready",
        ] {
            assert!(!selects(non_matching, labels), "{non_matching}");
        }
    }

    #[test]
    fn comparisons_are_numeric() {
        let labels = "ram=8, load=-0.5, disk=8GB, gpu, site=live-1";
        for matching in
            ["ram<16", "ram <= 8.0", "ram>=008", "!(ram>8)", "load<0", "short_id<2", "ram==8", "site!~test-*"]
        {
            assert!(selects(matching, labels), "{matching}");
        }
        for non_matching in ["!(ram<16)", "ram<8", "ram>10", "load>-0.5", "ram==8.0", "site!~live-*", "site='live-*'"] {
            assert!(!selects(non_matching, labels), "{non_matching}");
        }
    }

    #[test]
    fn missing_number_matches_neither_a_comparison_nor_its_negation() {
        for labels in ["gpu", "gpu, ram", "gpu, ram=8GB"] {
            for non_matching in ["ram<16", "!(ram<16)", "!(ram<16 && gpu)", "!(ram<16 || tape)"] {
                assert!(!selects(non_matching, labels), "{non_matching} on {labels}");
            }
            assert!(selects("ram<16 || gpu", labels) && selects("!(ram<16 && tape)", labels), "{labels}");
        }
    }

    #[test]
    fn stored_selectors_keep_their_meaning() {
        let node = worker("edge-7", "ram=8, site=live-1, a<b, c>=1");
        let stored = |text: &str| Selector::parse_for_flow(text).unwrap().matches(&node, NodeState::Ready);
        for text in ["!(ram<16)", "site!=live-*", "a<b", "c>=1"] {
            assert!(stored(text) && !Selector::is_extended(text), "{text}");
        }
        let typed = Selector::parse("!(ram<16)").unwrap().to_string();
        assert_eq!(typed, "!(ram < 16)");
        assert!(!stored(&typed) && Selector::is_extended(&typed));
    }

    #[test]
    fn glob_patterns_match_and_avoid_exponential_backtracking() {
        for (text, pattern) in
            [("", "*"), ("abcabd", "*abd"), ("a*c", "a*c"), ("aXbXc", "a*b*c"), ("ä", "?"), ("ab", "**b")]
        {
            assert!(matches_glob(text, pattern), "{text} {pattern}");
        }
        for (text, pattern) in [("", "?"), ("ab", "a"), ("a", "ab"), ("abc", "*b"), ("abab", "a*bb")] {
            assert!(!matches_glob(text, pattern), "{text} {pattern}");
        }
        assert!(!matches_glob(&"a".repeat(1000), &format!("{}b", "a*".repeat(1000))), "must finish quickly");
    }

    #[test]
    fn flow_selector_must_not_depend_on_node_state() {
        assert!(Selector::parse_for_flow("dc=eu && !name=edge-7").is_ok());
        assert!(Selector::parse_for_flow("dc=eu || !(gpu && state=ready)").is_err());
    }
}
