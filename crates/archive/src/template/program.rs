//! A compiled template: which operators need their operands converted, and which names it uses.
//!
//! MiniJinja has no hook for operators, so the conversions are inserted into its bytecode, a program for a stack machine.
//! Packing uses the same analysis to tell whether older workers would render a template differently.

use super::coercion::{COMPARISON_TESTS, NUMERIC_TESTS, Operator, number_in};
use super::engine::Context;
use super::filters::{EXTENDED_FILTERS, LOOP_METHODS};
use minijinja::machinery::{self, CodeGenerator, Instruction, Instructions};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::ValueKind;
use minijinja::{AutoEscape, Environment, Error, Value};
use std::collections::{BTreeMap, BTreeSet};

const TEMPLATE_NAME: &str = "<template>";
/// The filters whose result is always a number.
const NUMERIC_FILTERS: [&str; 7] = ["int", "float", "length", "count", "round", "abs", "sum"];
/// The filters that take the name of another filter or of a test as an argument.
const HIGHER_ORDER_FILTERS: [&str; 5] = ["map", "select", "reject", "selectattr", "rejectattr"];

/// The bytecode of a template.
pub(super) struct Program<'a> {
    instructions: Instructions<'a>,
    /// The positions at which the branches of a conditional expression meet.
    jump_targets: BTreeSet<u32>,
    /// The positions at which `set` or `for` assigns each variable.
    assignments: BTreeMap<&'a str, Vec<u32>>,
}

/// What is known about an operand before the template runs.
#[derive(Clone)]
enum Operand {
    /// A constant in the template.
    Literal(Value),
    /// An argument of the flow.
    Argument(Value),
    Number,
    Text,
    Unknown,
}

impl Operand {
    fn is_number(&self) -> bool {
        matches!(self, Self::Number) || self.value().is_some_and(Value::is_number)
    }

    fn is_text(&self) -> bool {
        matches!(self, Self::Text) || self.value().is_some_and(|value| value.kind() == ValueKind::String)
    }

    /// Whether the operand is certain to be neither text nor missing.
    fn is_typed(&self) -> bool {
        self.is_number() || self.value().is_some_and(|value| value.kind() != ValueKind::String)
    }

    /// Whether the author has written the operand as a string, and thus means it as text.
    fn is_text_literal(&self) -> bool {
        matches!(self, Self::Literal(_)) && self.is_text()
    }

    const fn value(&self) -> Option<&Value> {
        match self {
            Self::Literal(value) | Self::Argument(value) => Some(value),
            _ => None,
        }
    }

    /// Whether the operand is known to be a list in which an item meets the condition.
    fn has_item(&self, condition: impl Fn(&Value) -> bool) -> bool {
        let list = self.value().filter(|value| value.kind() == ValueKind::Seq);
        list.and_then(|list| list.try_iter().ok()).is_some_and(|mut items| items.any(|item| condition(&item)))
    }

    /// Whether the operand is known to be a list that is not empty, and in which all items meet the condition.
    fn has_only(&self, condition: fn(&Value) -> bool) -> bool {
        self.has_item(condition) && !self.has_item(|item| !condition(item))
    }
}

impl<'a> Program<'a> {
    pub(super) fn compile(source: &'a str, delimiters: &SyntaxConfig) -> Result<Self, Error> {
        super::depth::check(source)?;
        let mut generator = CodeGenerator::new(TEMPLATE_NAME, source);
        generator.compile_stmt(&machinery::parse(source, TEMPLATE_NAME, delimiters.clone())?);
        let instructions = generator.finish().0;
        let mut program = Self { instructions, jump_targets: BTreeSet::new(), assignments: BTreeMap::new() };
        let targets = program.iter().filter_map(|(_, instruction)| match instruction {
            Instruction::Jump(target)
            | Instruction::JumpIfFalseOrPop(target)
            | Instruction::JumpIfTrueOrPop(target) => Some(*target),
            _ => None,
        });
        program.jump_targets = targets.collect();
        let mut assignments = BTreeMap::<_, Vec<u32>>::new();
        for (position, instruction) in program.iter() {
            if let Instruction::StoreLocal(name) = instruction {
                assignments.entry(*name).or_default().push(position);
            }
        }
        program.assignments = assignments;
        Ok(program)
    }

    /// Renders the template. Returns its output and the remaining fuel.
    pub(super) fn run(&self, environment: &Environment<'a>, context: Context) -> Result<(String, Option<u64>), Error> {
        let mut text = String::new();
        let blocks = BTreeMap::new();
        let mut output = machinery::make_string_output(&mut text);
        let (_, state) =
            machinery::eval(environment, &self.instructions, context.into(), &blocks, &mut output, AutoEscape::None)?;
        let remaining_fuel = state.fuel_levels().map(|(_, remaining)| remaining);
        drop(output);
        Ok((text, remaining_fuel))
    }

    /// Converts the operands of each operator that may mix text with other values.
    ///
    /// Inserting instructions would invalidate the jumps. Each such operator is therefore replaced by a jump to a block
    /// after the end of the program, which converts the operands, applies the operator and jumps back.
    pub(super) fn insert_coercions(&mut self, context: &Context) {
        let operators: Vec<_> = self.operators_to_coerce(context).collect();
        self.instructions.add(Instruction::Jump(u32::MAX));
        for (position, operator) in operators {
            let line = self.instructions.get_line(position).and_then(|line| line.try_into().ok()).unwrap_or(1);
            // `u8::MAX` disables the cache of filters.
            let convert = Instruction::ApplyFilter(operator.filter_name(), Some(2), u8::MAX);
            let block = self.instructions.add_with_line(convert, line);
            let slot = self.instructions.get_mut(position).expect("the position is that of an instruction");
            let original = std::mem::replace(slot, Instruction::Jump(block));
            for instruction in [Instruction::UnpackList(2), original, Instruction::Jump(position + 1)] {
                self.instructions.add(instruction);
            }
        }
    }

    /// Whether the original syntax may fail or give another result. `context` has the defaults of the arguments.
    pub(super) fn needs_extended_syntax(&self, context: &Context) -> bool {
        let has_indirect_names = self.filters().any(|(_, name)| HIGHER_ORDER_FILTERS.contains(&name));
        let is_extended = |(position, instruction): (u32, &Instruction<'_>)| match instruction {
            Instruction::ApplyFilter("min" | "max", ..) => !self.is_numeric_list(position - 1, context),

            Instruction::ApplyFilter("sort", Some(1), _) => self.may_be_mixed_list(position - 1, context),
            Instruction::ApplyFilter("sort", Some(2), _) => {
                self.start_of(position - 1).is_some_and(|options| self.may_be_mixed_list(options - 1, context))
            }
            Instruction::ApplyFilter(name, ..) => EXTENDED_FILTERS.contains(name),
            Instruction::CallMethod(name, _) => !LOOP_METHODS.contains(name),
            Instruction::PerformTest("even" | "odd", ..) => !self.operand(position - 1, context).is_number(),
            Instruction::PerformTest("divisibleby", ..) => {
                !self.operands(position, context).iter().all(Operand::is_number)
            }
            Instruction::PerformTest(name, ..) => {
                operator_of_test(name).is_some_and(|operator| self.may_mix_kinds(position, operator, context))
            }
            Instruction::LoadConst(name) if has_indirect_names => name.as_str().is_some_and(|name| {
                EXTENDED_FILTERS.contains(&name)
                    || NUMERIC_TESTS.contains(&name)
                    || operator_of_test(name) == Some(Operator::Order)
            }),
            _ => false,
        };
        self.iter().any(is_extended) || self.operators_to_coerce(context).next().is_some()
    }

    /// The filters that the template applies, each with its line.
    pub(super) fn filters(&self) -> impl Iterator<Item = (Option<usize>, &'a str)> {
        self.iter().filter_map(|(position, instruction)| match instruction {
            Instruction::ApplyFilter(name, ..) => Some((self.instructions.get_line(position), *name)),
            _ => None,
        })
    }

    /// The tests that the template performs.
    pub(super) fn tests(&self) -> impl Iterator<Item = &'a str> {
        self.iter().filter_map(|(_, instruction)| match instruction {
            Instruction::PerformTest(name, ..) => Some(*name),
            _ => None,
        })
    }

    /// The methods that the template calls.
    pub(super) fn methods(&self) -> impl Iterator<Item = &'a str> {
        self.iter().filter_map(|(_, instruction)| match instruction {
            Instruction::CallMethod(name, _) => Some(*name),
            _ => None,
        })
    }

    fn iter(&self) -> impl Iterator<Item = (u32, &Instruction<'a>)> {
        (0..).map_while(|position| Some((position, self.instructions.get(position)?)))
    }

    /// The positions of the operators whose operands must be converted.
    fn operators_to_coerce(&self, context: &Context) -> impl Iterator<Item = (u32, Operator)> {
        self.iter().filter_map(move |(position, instruction)| {
            let operator = match instruction {
                Instruction::Eq | Instruction::Ne => Operator::Equality,
                // The last is a link of a chain such as `1 < x < 8`.
                Instruction::Lt
                | Instruction::Lte
                | Instruction::Gt
                | Instruction::Gte
                | Instruction::CompareAndPreserve(_) => Operator::Order,
                Instruction::Mul => Operator::Product,
                Instruction::In => Operator::Membership,
                _ => return None,
            };
            self.may_mix_kinds(position, operator, context).then_some((position, operator))
        })
    }

    /// Whether the operator at `position` may get text that stands for a number or a boolean.
    fn may_mix_kinds(&self, position: u32, operator: Operator, context: &Context) -> bool {
        let [left, right] = self.operands(position, context);
        if left.is_typed() && right.is_typed() {
            return false;
        }
        let has_text_literal = left.is_text_literal() || right.is_text_literal();
        let is_word = |operand: &Operand| operand.is_text_literal() && operand.value().and_then(number_in).is_none();
        match operator {
            Operator::Equality => !(has_text_literal || (left.is_text() && right.is_text())),
            Operator::Order => !(is_word(&left) || is_word(&right)) || left.is_number() || right.is_number(),
            Operator::Product => !has_text_literal,
            Operator::Membership => !has_text_literal && right.has_item(Value::is_number),
        }
    }

    /// Describes the two operands of the instruction at `position`.
    fn operands(&self, position: u32, context: &Context) -> [Operand; 2] {
        let right_end = position.checked_sub(1);
        let left_end = right_end.and_then(|end| self.start_of(end)?.checked_sub(1));
        [left_end, right_end].map(|end| end.map_or(Operand::Unknown, |end| self.operand(end, context)))
    }

    /// Describes the value of the expression whose last instruction is at `end`.
    fn operand(&self, end: u32, context: &Context) -> Operand {
        use Instruction::{
            Add, ApplyFilter, Div, GetAttr, GetItem, IntDiv, LoadConst, Lookup, Mul, Neg, Pow, Rem, Sub,
        };
        if self.jump_targets.contains(&(end + 1)) {
            return Operand::Unknown;
        }
        let before = |distance| self.instructions.get(end.checked_sub(distance)?);
        let (table, key) = match (before(2), before(1), before(0)) {
            (.., Some(LoadConst(value))) => return Operand::Literal(value.clone()),
            (.., Some(Lookup(name))) => return self.variable(name, end, context),
            (.., Some(Sub | Mul | Div | IntDiv | Rem | Pow | Neg)) => return Operand::Number,
            (.., Some(ApplyFilter(name, ..))) if NUMERIC_FILTERS.contains(name) => return Operand::Number,
            // A number can be added only to a number.
            (.., Some(Add)) if self.operand(end - 1, context).is_number() => return Operand::Number,
            (_, Some(Lookup(table)), Some(GetAttr(key))) => (*table, *key),
            (Some(Lookup(table)), Some(LoadConst(key)), Some(GetItem)) => (*table, key.as_str().unwrap_or_default()),
            _ => return Operand::Unknown,
        };
        match (table, key) {
            ("loop", _) | ("node", "short_id") => Operand::Number,
            ("labels" | "secrets" | "node" | "dirs", _) => Operand::Text,
            ("args", _) => {
                let value = context.get(table).and_then(|args| args.get_attr(key).ok());
                value
                    .filter(|value| !value.is_none() && !value.is_undefined())
                    .map_or(Operand::Unknown, Operand::Argument)
            }
            _ => Operand::Unknown,
        }
    }

    /// Describes the variable that is read at `position`. It is known only if it is assigned once, and earlier.
    fn variable(&self, name: &str, position: u32, context: &Context) -> Operand {
        let Some(&[assignment]) = self.assignments.get(name).map(Vec::as_slice) else { return Operand::Unknown };
        if assignment > position {
            return Operand::Unknown;
        }
        if let Some(Instruction::Iterate(_)) = self.instructions.get(assignment - 1) {
            // A loop is its sequence, `PushLoop`, `Iterate` and the assignment.
            return self.item(assignment - 3, context);
        }
        match self.operand(assignment - 1, context) {
            // As in `{% set cores = '2' %}`, such text may stand for a number.
            literal if literal.is_text_literal() => Operand::Text,
            operand => operand,
        }
    }

    /// Describes the items of the sequence whose expression ends at `end`.
    fn item(&self, end: u32, context: &Context) -> Operand {
        let is_range = matches!(self.instructions.get(end), Some(Instruction::CallFunction("range", _)));
        if is_range && !self.jump_targets.contains(&(end + 1)) {
            return Operand::Number;
        }
        let list = self.operand(end, context);
        if list.has_only(Value::is_number) {
            Operand::Number
        } else if list.has_only(|item| item.kind() == ValueKind::String) {
            Operand::Text
        } else {
            Operand::Unknown
        }
    }

    /// Whether the expression that ends at `end` is a list that is written out, and may have both text and numbers.
    fn may_be_mixed_list(&self, end: u32, context: &Context) -> bool {
        let Some(Instruction::BuildList(Some(length))) = self.instructions.get(end) else {
            let list = self.operand(end, context);
            return list.has_item(Value::is_number) && list.has_item(|item| item.kind() == ValueKind::String);
        };
        let item_ends = std::iter::successors(end.checked_sub(1), |end| self.start_of(*end)?.checked_sub(1));
        let items: Vec<Operand> = item_ends.take(*length).map(|end| self.operand(end, context)).collect();
        items.iter().any(Operand::is_number) && items.iter().any(|item| !item.is_typed())
    }

    /// Returns where the expression that ends at `end` starts, unless it is conditional or otherwise unusual.
    fn start_of(&self, end: u32) -> Option<u32> {
        use Instruction as I;
        let mut missing_values = 1;
        for position in (0..=end).rev() {
            let inputs = match self.instructions.get(position)? {
                _ if self.jump_targets.contains(&(position + 1)) => return None,
                I::LoadConst(_) | I::Lookup(_) => 0,
                I::GetAttr(_) | I::Neg | I::Not => 1,
                I::GetItem | I::StringConcat | I::Add | I::Sub | I::Mul | I::Div | I::IntDiv | I::Rem | I::Pow => 2,
                I::ApplyFilter(_, count, _) | I::CallMethod(_, count) | I::CallFunction(_, count) => {
                    usize::from((*count)?)
                }
                I::BuildList(count) | I::BuildTuple(count) => (*count)?,
                _ => return None,
            };
            missing_values = missing_values + inputs - 1;
            if missing_values == 0 {
                return Some(position);
            }
        }
        None
    }

    /// Whether the expression that ends at `end` is known to be a list of numbers.
    fn is_numeric_list(&self, end: u32, context: &Context) -> bool {
        if let Some(Instruction::BuildList(Some(2))) = self.instructions.get(end) {
            return self.operands(end, context).iter().all(Operand::is_number);
        }
        self.operand(end, context).has_only(Value::is_number)
    }
}

/// Returns the operator that a test such as `gt` stands for.
fn operator_of_test(name: &str) -> Option<Operator> {
    COMPARISON_TESTS.iter().find(|(names, ..)| names.contains(&name)).map(|(_, operator, _)| *operator)
}

#[cfg(test)]
mod tests {
    use super::super::Inputs;
    use super::*;

    #[test]
    fn variables_of_a_known_kind_need_no_extended_syntax() {
        let args = serde_json::from_str(r#"{"peers": ["a"], "ports": [80]}"#).unwrap();
        let context = Inputs { args, ..Inputs::default() }.context();
        for (source, expected) in [
            ("{% set cores = labels.a | int %}{% set twice = cores * 2 %}{{ twice > 8 }}", false),
            ("{% for number in range(4) %}{{ number * 2 }} {{ number is even }}{% endfor %}", false),
            ("{% for peer in args.peers %}{{ peer != node.name }}{% endfor %}", false),
            ("{% for port in args.ports %}{{ port < 1024 }}{% endfor %}", false),
            ("{% set cores = labels.a %}{{ cores > 8 }}", true),
            ("{% set cores = '2' %}{{ cores * 2 }}", true),
            ("{% set cores = labels.a if labels.b else 1 %}{{ cores > 8 }}", true),
            ("{% set cores = 1 %}{% if labels.b %}{% set cores = labels.a %}{% endif %}{{ cores > 8 }}", true),
            ("{% for cores in ([labels.a] if labels.b else range(4)) %}{{ cores > 8 }}{% endfor %}", true),
        ] {
            let program = Program::compile(source, &SyntaxConfig::default()).unwrap();
            assert_eq!(program.needs_extended_syntax(&context), expected, "{source}");
        }
    }
}
