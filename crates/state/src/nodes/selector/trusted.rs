//! Selectors that grant access: to a site's secret, or for a site token. They see only labels that the cluster has set,
//! through `node label` or a join token, because a worker chooses its own name, id, version and configured labels.

use super::{Expr, Field, Number, Pattern, Selector, Subject};
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::{Code, Failure, Labels};

impl Selector {
    /// Parses a selector that grants access, and so may depend only on labels that a worker cannot choose itself. It is
    /// evaluated by [`Node::matches_trusted`]. Its `Display` form is the text to store.
    ///
    /// # Errors
    /// If it is invalid, uses a field such as `name`, or matches a worker without labels, as `!site` does.
    pub fn parse_trusted(text: &str) -> Result<Self, Failure> {
        let selector = Self::parse(text)?;
        let reason = match &selector.expr {
            Some(expr) if expr.has_field() => {
                "it uses a field such as `name` or `id`, which a worker can choose. Set a label with `longshore node label NODE site=a` and select by that"
            }
            Some(expr) if !expr.matches_labels(&Labels::default()) => return Ok(selector),
            _ => "it matches every new worker, even one without labels. Require a label too, as in `site && !canary`",
        };
        Err(Failure::new(Code::Invalid, format!("the selector `{selector}` cannot grant access: {reason}")))
    }

    /// The label and its value, if the selector is just `label=value`.
    pub(crate) fn as_label(&self) -> Option<(&str, &str)> {
        match self.expr.as_ref()? {
            Expr::Compare(Subject::Label(label), Pattern::Equal(value)) => Some((label, value)),
            _ => None,
        }
    }

    /// Whether both selectors parse to the same expression.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        self.expr == other.expr
    }
}

impl Node {
    /// Whether the selector matches the labels that the cluster has set on this node. A comparison with a missing label
    /// is unknown, so neither `site=a` nor `site!=a` matches. A selector that [`Selector::parse_trusted`] rejects
    /// matches no node.
    pub fn matches_trusted(&self, selector: &Selector) -> bool {
        let expr = selector.expr.as_ref();
        expr.is_some_and(|expr| {
            expr.matches_labels(&self.set_labels) && !expr.has_field() && !expr.matches_labels(&Labels::default())
        })
    }
}

impl Nodes {
    /// Whether a selector tests something that a worker can say about itself.
    pub(crate) fn is_claimable(&self, selector: &Selector) -> bool {
        selector.expr.as_ref().is_some_and(|expr| expr.is_claimable(self))
    }
}

impl Expr {
    fn is_claimable(&self, nodes: &Nodes) -> bool {
        match self {
            Self::Any(operands) | Self::All(operands) => operands.iter().any(|expr| expr.is_claimable(nodes)),
            Self::Not(expr) => expr.is_claimable(nodes),
            Self::Compare(Subject::Field(Field::Version), _) => true,
            Self::Compare(Subject::Field(Field::Role | Field::ShortId), _) => false,
            Self::Has(_) | Self::Compare(..) => !nodes.is_strict(),
        }
    }

    /// Whether the expression is definitely true for these labels. Comparisons with fields or missing labels are
    /// unknown.
    fn matches_labels(&self, labels: &Labels) -> bool {
        let leaf = |expr: &Self| match expr {
            Self::Has(label) => Some(labels.get(label).is_some()),
            Self::Compare(Subject::Label(label), Pattern::Order(accepted, bound)) => {
                Some(accepted.contains(&Number::parse(labels.get(label)??)?.cmp(bound)))
            }
            Self::Compare(Subject::Label(label), pattern) => {
                Some(pattern.matches(labels.get(label)?.unwrap_or_default()))
            }
            _ => None,
        };
        self.evaluate(&leaf) == Some(true)
    }

    /// Whether the expression compares a node field, such as `name`, rather than only labels.
    fn has_field(&self) -> bool {
        match self {
            Self::Any(operands) | Self::All(operands) => operands.iter().any(Self::has_field),
            Self::Not(expr) => expr.has_field(),
            Self::Compare(subject, _) => matches!(subject, Subject::Field(_)),
            Self::Has(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::registry::tests::worker;
    use std::sync::Arc;

    /// Whether `selector` grants access to a worker that declares the labels `claimed` itself, and to which the cluster
    /// assigned the labels `set`.
    fn matches(selector: &str, claimed: &str, set: &str) -> bool {
        let node = Node { set_labels: Arc::new(set.parse().unwrap()), ..worker("edge-7", claimed) };
        node.matches_trusted(&Selector::parse(selector).unwrap())
    }

    #[test]
    fn only_cluster_assigned_labels_match() {
        for selector in ["site=a", "site", "site~*", "site!=b", "ram<16", "site=a && !canary", "site=a || gpu"] {
            let stored = Selector::parse_trusted(selector).unwrap().to_string();
            assert_eq!(Selector::parse_trusted(&stored).unwrap().to_string(), stored);
            assert!(matches(selector, "site=b, ram=32, canary", "site=a, ram=8"), "{selector}");
            assert!(!matches(selector, "site=a, ram=8, gpu", ""), "{selector}");
        }
        assert!(!matches("shop && site!=a", "site=b", "shop"));
        assert!(!matches("site=a && !canary", "", "site=a, canary"));
    }

    #[test]
    fn selectors_on_fields_or_only_negations_grant_no_access() {
        for selector in ["", "!gpu", "site=a || !gpu", "name=edge-7", "id~*", "short_id=1", "site=a || version=1"] {
            assert_eq!(Selector::parse_trusted(selector).unwrap_err().code, Code::Invalid, "{selector}");
            assert!(!matches(selector, "", "site=a"), "{selector}");
        }
    }
}
