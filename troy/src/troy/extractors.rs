//! Limits for the extractors `json` (recursive) and `grok` (backtracking).
//!
//! Tremor has no hook for extractors, so `match TARGET of …` is rewritten to `match check(TARGET) of …`. `check` fails
//! if a string that one of the patterns would extract from exceeds its limit.

use super::{check_nesting, grok};
use crate::prelude::*;
use anyhow::ensure;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tremor_script::ast::visitors::{VisitRes, expr, imut_expr, query};
use tremor_script::ast::walkers::{ExprWalker, ImutExprWalker, QueryWalker};
use tremor_script::ast::{
    ArrayPredicatePattern, ClauseGroup, ClausePreCondition, Expr, Expression, ImutExpr, Invocable, Invoke, Path,
    Pattern, PredicatePattern, RecordPattern, Segment, SelectStmt, TestExpr,
};
use tremor_script::registry::{FResult, mfa, to_runtime_error};
use tremor_script::{Result, TremorFn};

/// An AST visitor that inserts size and time limit checks before each use of a `json` or `grok` extractor.
pub(crate) struct ExtractorLimiter {
    /// A call of the check function, cloned for each insertion because only the parser can construct a call.
    call: Invoke<'static>,
}

impl ExtractorLimiter {
    pub(crate) fn new() -> Self {
        thread_local!(static CALL_TEMPLATE: Invoke<'static> = parse_call_template());
        Self { call: CALL_TEMPLATE.with(Invoke::clone) }
    }

    /// Wraps a `match` target in a call that runs `checks` on its value.
    fn wrap_target(&self, target: &mut ImutExpr<'static>, checks: Vec<Check>) {
        if checks.is_empty() {
            return;
        }
        let mut call = self.call.clone();
        let function = CheckFunction { checks, line: target.s().line() }.into_function();
        call.invocable = Invocable::Intrinsic(function);
        call.args = vec![target.clone()];
        *target = ImutExpr::Invoke1(call);
    }
}

fn parse_call_template() -> Invoke<'static> {
    let source = "core::extractor::limit(event)";
    let mut registry = Registry::default();
    let parsed = tremor_script::Script::parse(source, registry.insert(CheckFunction::default().into_function()));
    let call = match parsed.expect("the built-in call template parses").script.exprs.pop() {
        Some(Expr::Emit(emit)) => Some(emit.expr),
        Some(Expr::Imut(call)) => Some(call),
        _ => None,
    };
    let Some(ImutExpr::Invoke1(call) | ImutExpr::Invoke(call)) = call else {
        unreachable!("the built-in call template ends in a call")
    };
    call
}

impl ImutExprWalker<'static> for ExtractorLimiter {}
impl ExprWalker<'static> for ExtractorLimiter {}
impl QueryWalker<'static> for ExtractorLimiter {}

// Tremor's walkers skip function bodies, the arguments of aggregates, and the initial value of a fold.
impl imut_expr::Visitor<'static> for ExtractorLimiter {
    fn leave_expr(&mut self, expr: &mut ImutExpr<'static>) -> Result<()> {
        match expr {
            ImutExpr::Match(node) => {
                self.wrap_target(&mut node.target, node.patterns.iter().flat_map(group_checks).collect())
            }
            ImutExpr::Comprehension(fold) => ImutExprWalker::walk_expr(self, &mut fold.initial)?,
            _ => {}
        }
        Ok(())
    }

    fn leave_invoke(&mut self, call: &mut Invoke<'static>) -> Result<()> {
        let Invocable::Tremor(function) = &mut call.invocable else { return Ok(()) };
        function.body.iter_mut().try_for_each(|expr| ExprWalker::walk_expr(self, expr))
    }
}

impl expr::Visitor<'static> for ExtractorLimiter {
    fn leave_expr(&mut self, expr: &mut Expr<'static>) -> Result<()> {
        match expr {
            Expr::Match(node) => {
                self.wrap_target(&mut node.target, node.patterns.iter().flat_map(group_checks).collect())
            }
            Expr::IfElse(node) => self.wrap_target(&mut node.target, pattern_checks(&node.if_clause.pattern)),
            _ => {}
        }
        Ok(())
    }
}

impl query::Visitor<'static> for ExtractorLimiter {
    fn visit_select_stmt(&mut self, select: &mut SelectStmt<'static>) -> Result<VisitRes> {
        for argument in select.aggregates.iter_mut().flat_map(|aggregate| &mut aggregate.args) {
            ImutExprWalker::walk_expr(self, argument)?;
        }
        Ok(VisitRes::Walk)
    }
}

/// The path from a `match` target to a string, and the extractor that is applied to it.
#[derive(Clone)]
enum Check {
    Json,
    Grok(Arc<grok::GrokLimiter>),
    /// Applies the inner check to the record field with this name.
    Field(String, Box<Self>),
    /// Applies the inner check to the list item at this index.
    Index(usize, Box<Self>),
    /// Applies the inner check to every item of a list.
    Each(Box<Self>),
}

impl Check {
    /// Fails if `value` exceeds an extractor's limit. `time_budget` is the remaining CPU time for `grok`.
    fn run(&self, value: &Value, time_budget: &mut Duration) -> anyhow::Result<()> {
        match (self, value) {
            // Invalid JSON simply does not match, and the parser detects it without recursion.
            (Self::Json, Value::String(text)) => check_nesting(text.as_bytes()).or_else(|error| {
                ensure!(simd_json::to_tape(&mut text.as_bytes().to_vec()).is_err(), "json||: {error}");
                Ok(())
            }),
            (Self::Grok(limit), Value::String(text)) => limit.check(text, time_budget),
            (Self::Field(name, inner), _) => {
                value.get(name.as_str()).map_or(Ok(()), |field| inner.run(field, time_budget))
            }
            (Self::Index(index, inner), _) => value.get_idx(*index).map_or(Ok(()), |item| inner.run(item, time_budget)),
            (Self::Each(inner), Value::Array(items)) => items.iter().try_for_each(|item| inner.run(item, time_budget)),
            _ => Ok(()),
        }
    }
}

/// Collects the extractor checks for a group of `case` clauses.
fn group_checks<E: Expression>(group: &ClauseGroup<'static, E>) -> Vec<Check> {
    let (precondition, checks) = match group {
        ClauseGroup::Single { precondition, pattern: clause } => (precondition, pattern_checks(&clause.pattern)),
        ClauseGroup::Simple { precondition, patterns: clauses }
        | ClauseGroup::SearchTree { precondition, rest: clauses, .. } => {
            (precondition, clauses.iter().flat_map(|clause| pattern_checks(&clause.pattern)).collect())
        }
        ClauseGroup::Combined { precondition, groups } => {
            (precondition, groups.iter().flat_map(group_checks).collect())
        }
    };
    // The optimizer moves a field that all patterns of a group test into its precondition.
    let Some(ClausePreCondition { path: Path::Local(path) }) = precondition else { return checks };
    let [Segment::Id { key, .. }] = path.segments.as_slice() else { return checks };
    checks.into_iter().map(|check| Check::Field(key.key().to_owned(), Box::new(check))).collect()
}

fn pattern_checks(pattern: &Pattern) -> Vec<Check> {
    match pattern {
        Pattern::Extract(test) => extractor_checks(test),
        Pattern::Assign(assign) => pattern_checks(&assign.pattern),
        Pattern::Record(record) => record_checks(record),
        Pattern::Array(array) => item_checks(&array.exprs, |_, check| Check::Each(check)),
        Pattern::Tuple(tuple) => item_checks(&tuple.exprs, Check::Index),
        Pattern::Expr(_) | Pattern::DoNotCare => Vec::new(),
    }
}

fn record_checks(record: &RecordPattern) -> Vec<Check> {
    let mut checks = Vec::new();
    for field in &record.fields {
        let (name, inner) = match field {
            PredicatePattern::TildeEq { lhs, test, .. } => (lhs, extractor_checks(test)),
            PredicatePattern::RecordPatternEq { lhs, pattern, .. } => (lhs, record_checks(pattern)),
            PredicatePattern::ArrayPatternEq { lhs, pattern, .. } => {
                (lhs, item_checks(&pattern.exprs, |_, check| Check::Each(check)))
            }
            PredicatePattern::TuplePatternEq { lhs, pattern, .. } => (lhs, item_checks(&pattern.exprs, Check::Index)),
            _ => continue,
        };
        checks.extend(inner.into_iter().map(|check| Check::Field(name.to_string(), Box::new(check))));
    }
    checks
}

/// Collects the extractor checks for the items of a list pattern. `step` wraps each check with its item's path.
fn item_checks(items: &[ArrayPredicatePattern], step: fn(usize, Box<Check>) -> Check) -> Vec<Check> {
    let mut checks = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let inner = match item {
            ArrayPredicatePattern::Tilde(test) => extractor_checks(test),
            ArrayPredicatePattern::Record(record) => record_checks(record),
            _ => continue,
        };
        checks.extend(inner.into_iter().map(|check| step(index, Box::new(check))));
    }
    checks
}

fn extractor_checks(test: &TestExpr) -> Vec<Check> {
    match test.id.to_lowercase().as_str() {
        "json" => vec![Check::Json],
        "grok" => vec![Check::Grok(Arc::new(grok::GrokLimiter::new(&test.test)))],
        _ => Vec::new(),
    }
}

/// The function that is inserted around a `match` target. It returns its argument if all extractor limit checks pass.
#[derive(Clone, Default)]
struct CheckFunction {
    checks: Vec<Check>,
    /// The source line of the `match`, for error messages.
    line: usize,
}

impl CheckFunction {
    fn into_function(self) -> TremorFnWrapper {
        TremorFnWrapper::new("extractor".to_owned(), "limit".to_owned(), Box::new(self))
    }
}

impl TremorFn for CheckFunction {
    fn invoke<'event>(&self, _: &EventContext, args: &[&Value<'event>]) -> FResult<Value<'event>> {
        let mut time_budget = grok::MAX_MATCH_TIME;
        let checked = self.checks.iter().try_for_each(|check| check.run(args[0], &mut time_budget));
        checked.map(|()| args[0].clone()).map_err(|error| {
            to_runtime_error(mfa("extractor", "limit", 1), format!("`match` on line {}: {error}", self.line))
        })
    }

    fn boxed_clone(&self) -> Box<dyn TremorFn> {
        Box::new(self.clone())
    }

    fn arity(&self) -> RangeInclusive<usize> {
        1..=1
    }
}
