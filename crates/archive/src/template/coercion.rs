//! Converts the operands of an operator that mixes text with a number or a boolean.
//!
//! Labels are text, and MiniJinja orders all text after all numbers and repeats text that is multiplied. Here
//! `labels.cores > 8` and `labels.cores * 2` are arithmetic, or an error if the label is not a number.

use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Environment, Error, ErrorKind, State, Value};

type Comparison = fn(&Value, &Value) -> bool;

/// The tests that compare two values, with their aliases.
pub(super) const COMPARISON_TESTS: [(&[&str], Operator, Comparison); 6] = [
    (&["eq", "equalto", "=="], Operator::Equality, Value::eq),
    (&["ne", "!="], Operator::Equality, Value::ne),
    (&["lt", "lessthan", "<"], Operator::Order, Value::lt),
    (&["le", "<="], Operator::Order, Value::le),
    (&["gt", "greaterthan", ">"], Operator::Order, Value::gt),
    (&["ge", ">="], Operator::Order, Value::ge),
];

/// The tests that expect a number.
pub(super) const NUMERIC_TESTS: [&str; 3] = ["even", "odd", "divisibleby"];

/// A group of binary operators whose operands are converted in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    Equality,
    Order,
    Product,
    Membership,
}

impl Operator {
    /// The name of the filter that converts the operands. It is not an identifier, so it collides with no other.
    pub(super) const fn filter_name(self) -> &'static str {
        match self {
            Self::Equality => "(==)",
            Self::Order => "(<)",
            Self::Product => "(*)",
            Self::Membership => "(in)",
        }
    }

    /// Returns the operands to which the operator is applied.
    fn coerce(self, left: &Value, right: &Value) -> Result<[Value; 2], Error> {
        if self == Self::Order
            && let (Some(left_number), Some(right_number)) = (number_in(left), number_in(right))
            // The versions 3.10 and 3.1 are equal as numbers, so they remain text.
            && (left_number != right_number || left_number.is_integer())
        {
            return Ok([left_number, right_number]);
        }
        let is_scalar = |value: &Value| matches!(value.kind(), ValueKind::String | ValueKind::Number | ValueKind::Bool);
        if self == Self::Order && is_scalar(left) != is_scalar(right) && !left.is_undefined() && !right.is_undefined() {
            return Err(invalid(format!("{} is not comparable with {}", left.kind(), right.kind())));
        }
        let converted_right = if self == Self::Membership { right.clone() } else { self.convert(right, left)? };
        Ok([self.convert(left, right)?, converted_right])
    }

    /// Converts one operand, if it is text, to the kind of the other.
    fn convert(self, operand: &Value, other: &Value) -> Result<Value, Error> {
        let Some(text) = operand.as_str() else { return Ok(operand.clone()) };
        let converted = match (self, other.kind()) {
            (Self::Equality, ValueKind::Number) => parse_number(text),
            (Self::Equality, ValueKind::Bool) => parse_bool(text).map(Value::from),
            (Self::Order, ValueKind::Number) => Some(require_number(text)?),
            // Text without a digit, such as `-`, is meant to be repeated.
            (Self::Product, ValueKind::Number | ValueKind::String)
                if text.contains(|letter: char| letter.is_ascii_digit()) =>
            {
                Some(require_number(text)?)
            }
            (Self::Membership, ValueKind::Seq) if !other.try_iter()?.any(|item| item == *operand) => parse_number(text),
            _ => None,
        };
        Ok(converted.unwrap_or_else(|| operand.clone()))
    }
}

/// Adds the filters that convert operands, and replaces the tests and filters that compare values.
pub(super) fn register(environment: &mut Environment<'static>) {
    for operator in [Operator::Equality, Operator::Order, Operator::Product, Operator::Membership] {
        environment.add_filter(operator.filter_name(), move |left: &Value, right: &Value| {
            // Unpacking a list leaves its first item on top of the stack.
            operator.coerce(left, right).map(|[left, right]| Value::from(vec![right, left]))
        });
    }
    for (names, operator, compare) in COMPARISON_TESTS {
        for name in names {
            environment.add_test(*name, move |left: &Value, right: &Value| {
                operator.coerce(left, right).map(|[left, right]| compare(&left, &right))
            });
        }
    }
    environment.add_test("even", |value: &Value| to_number(value).map(minijinja::tests::is_even));
    environment.add_test("odd", |value: &Value| to_number(value).map(minijinja::tests::is_odd));
    environment.add_test("divisibleby", |value: &Value, divisor: &Value| {
        match (i128::try_from(to_number(value)?)?, i128::try_from(to_number(divisor)?)?) {
            (_, 0) => Err(invalid("the divisor is zero")),
            (value, divisor) => Ok(value.wrapping_rem(divisor) == 0),
        }
    });
    environment.add_filter("min", |state: &State, items: Value, options: Kwargs| {
        select_item(state, items, |items| minijinja::filters::min(state, items, options))
    });
    environment.add_filter("max", |state: &State, items: Value, options: Kwargs| {
        select_item(state, items, |items| minijinja::filters::max(state, items, options))
    });
}

/// Applies `min` or `max`. Text in the list is read as numbers if the list also has a number, or is all numeric.
fn select_item(state: &State, list: Value, select: impl FnOnce(Value) -> Result<Value, Error>) -> Result<Value, Error> {
    if !matches!(list.kind(), ValueKind::Seq | ValueKind::Iterable) {
        return select(list);
    }
    let items: Vec<Value> =
        list.try_iter()?.map(|item| state.consume_fuel(1).map(|()| item)).collect::<Result<_, _>>()?;
    let has_number = items.iter().any(Value::is_number);
    if !has_number && !items.iter().all(|item| number_in(item).is_some()) {
        return select(Value::from(items));
    }
    let numbers: Vec<Value> = items.iter().map(to_number).collect::<Result<_, _>>()?;
    let selected = select(Value::from(numbers.clone()))?;
    if has_number || selected.is_integer() {
        return Ok(selected);
    }
    // A version such as 3.10 must keep its last digit.
    Ok(items.into_iter().zip(numbers).find(|(_, number)| *number == selected).map_or(selected, |(text, _)| text))
}

/// Converts text to a number, and returns any other value unchanged.
fn to_number(value: &Value) -> Result<Value, Error> {
    value.as_str().map_or_else(|| Ok(value.clone()), require_number)
}

/// Parses the words that Ansible accepts as booleans, in any case.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Returns the number that a text spells.
pub(super) fn number_in(value: &Value) -> Option<Value> {
    parse_number(value.as_str()?)
}

/// Parses a decimal number. Rust also accepts `inf` and `1e3`, which in a label are more likely names.
fn parse_number(text: &str) -> Option<Value> {
    let text = text.trim();
    if text.contains(char::is_alphabetic) {
        return None;
    }
    text.parse::<i128>().map(Value::from).or_else(|_| text.parse::<f64>().map(Value::from)).ok()
}

fn require_number(text: &str) -> Result<Value, Error> {
    parse_number(text).ok_or_else(|| invalid(format!("{text:?} is used as a number, but is not one")))
}

/// Creates the error for a value that an operator or filter cannot use.
pub(super) fn invalid(detail: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidOperation, detail.into())
}
