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

/// An AST visitor that inserts the checks.
pub(crate) struct LimitExtractors {
    /// A template to clone, because only the parser can construct a call.
    call: Invoke<'static>,
}

impl LimitExtractors {
    pub(crate) fn new() -> Self {
        thread_local!(static CALL: Invoke<'static> = any_call());
        Self { call: CALL.with(Invoke::clone) }
    }

    fn guard(&self, target: &mut ImutExpr<'static>, checks: Vec<Check>) {
        if checks.is_empty() {
            return;
        }
        let mut call = self.call.clone();
        let function = Checks { checks, line: target.s().line() }.into_function();
        call.invocable = Invocable::Intrinsic(function);
        call.args = vec![target.clone()];
        *target = ImutExpr::Invoke1(call);
    }
}

fn any_call() -> Invoke<'static> {
    let source = "core::extractor::limit(event)";
    let mut registry = Registry::default();
    let parsed = tremor_script::Script::parse(source, registry.insert(Checks::default().into_function()));
    let call = match parsed.expect("the script is valid").script.exprs.pop() {
        Some(Expr::Emit(emit)) => Some(emit.expr),
        Some(Expr::Imut(call)) => Some(call),
        _ => None,
    };
    let Some(ImutExpr::Invoke1(call) | ImutExpr::Invoke(call)) = call else {
        unreachable!("the script ends in a call")
    };
    call
}

impl ImutExprWalker<'static> for LimitExtractors {}
impl ExprWalker<'static> for LimitExtractors {}
impl QueryWalker<'static> for LimitExtractors {}

// Tremor's walkers skip function bodies, the arguments of aggregates, and the initial value of a fold.
impl imut_expr::Visitor<'static> for LimitExtractors {
    fn leave_expr(&mut self, expr: &mut ImutExpr<'static>) -> Result<()> {
        match expr {
            ImutExpr::Match(it) => self.guard(&mut it.target, it.patterns.iter().flat_map(of_group).collect()),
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

impl expr::Visitor<'static> for LimitExtractors {
    fn leave_expr(&mut self, expr: &mut Expr<'static>) -> Result<()> {
        match expr {
            Expr::Match(it) => self.guard(&mut it.target, it.patterns.iter().flat_map(of_group).collect()),
            Expr::IfElse(it) => self.guard(&mut it.target, of_pattern(&it.if_clause.pattern)),
            _ => {}
        }
        Ok(())
    }
}

impl query::Visitor<'static> for LimitExtractors {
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
    Grok(Arc<grok::Limit>),
    Field(String, Box<Self>),
    Index(usize, Box<Self>),
    Each(Box<Self>),
}

impl Check {
    /// `time` is the remaining CPU time budget for `grok`.
    fn run(&self, value: &Value, time: &mut Duration) -> anyhow::Result<()> {
        match (self, value) {
            // Invalid JSON simply does not match, and the parser detects it without recursion.
            (Self::Json, Value::String(text)) => check_nesting(text.as_bytes()).or_else(|error| {
                ensure!(simd_json::to_tape(&mut text.as_bytes().to_vec()).is_err(), "json||: {error}");
                Ok(())
            }),
            (Self::Grok(limit), Value::String(text)) => limit.check(text, time),
            (Self::Field(name, inner), _) => value.get(name.as_str()).map_or(Ok(()), |field| inner.run(field, time)),
            (Self::Index(index, inner), _) => value.get_idx(*index).map_or(Ok(()), |item| inner.run(item, time)),
            (Self::Each(inner), Value::Array(items)) => items.iter().try_for_each(|item| inner.run(item, time)),
            _ => Ok(()),
        }
    }
}

fn of_group<E: Expression>(group: &ClauseGroup<'static, E>) -> Vec<Check> {
    let (precondition, checks) = match group {
        ClauseGroup::Single { precondition, pattern: clause } => (precondition, of_pattern(&clause.pattern)),
        ClauseGroup::Simple { precondition, patterns: clauses }
        | ClauseGroup::SearchTree { precondition, rest: clauses, .. } => {
            (precondition, clauses.iter().flat_map(|clause| of_pattern(&clause.pattern)).collect())
        }
        ClauseGroup::Combined { precondition, groups } => (precondition, groups.iter().flat_map(of_group).collect()),
    };
    // The optimizer moves a field that all patterns of a group test into its precondition.
    let Some(ClausePreCondition { path: Path::Local(path) }) = precondition else { return checks };
    let [Segment::Id { key, .. }] = path.segments.as_slice() else { return checks };
    checks.into_iter().map(|check| Check::Field(key.key().to_owned(), Box::new(check))).collect()
}

fn of_pattern(pattern: &Pattern) -> Vec<Check> {
    match pattern {
        Pattern::Extract(test) => of_test(test),
        Pattern::Assign(assign) => of_pattern(&assign.pattern),
        Pattern::Record(record) => of_record(record),
        Pattern::Array(array) => of_items(&array.exprs, |_, check| Check::Each(check)),
        Pattern::Tuple(tuple) => of_items(&tuple.exprs, Check::Index),
        Pattern::Expr(_) | Pattern::DoNotCare => Vec::new(),
    }
}

fn of_record(record: &RecordPattern) -> Vec<Check> {
    let mut checks = Vec::new();
    for field in &record.fields {
        let (name, inner) = match field {
            PredicatePattern::TildeEq { lhs, test, .. } => (lhs, of_test(test)),
            PredicatePattern::RecordPatternEq { lhs, pattern, .. } => (lhs, of_record(pattern)),
            PredicatePattern::ArrayPatternEq { lhs, pattern, .. } => {
                (lhs, of_items(&pattern.exprs, |_, check| Check::Each(check)))
            }
            PredicatePattern::TuplePatternEq { lhs, pattern, .. } => (lhs, of_items(&pattern.exprs, Check::Index)),
            _ => continue,
        };
        checks.extend(inner.into_iter().map(|check| Check::Field(name.to_string(), Box::new(check))));
    }
    checks
}

fn of_items(items: &[ArrayPredicatePattern], step: fn(usize, Box<Check>) -> Check) -> Vec<Check> {
    let mut checks = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let inner = match item {
            ArrayPredicatePattern::Tilde(test) => of_test(test),
            ArrayPredicatePattern::Record(record) => of_record(record),
            _ => continue,
        };
        checks.extend(inner.into_iter().map(|check| step(index, Box::new(check))));
    }
    checks
}

fn of_test(test: &TestExpr) -> Vec<Check> {
    match test.id.to_lowercase().as_str() {
        "json" => vec![Check::Json],
        "grok" => vec![Check::Grok(Arc::new(grok::Limit::new(&test.test)))],
        _ => Vec::new(),
    }
}

/// The inserted function. It returns its argument if all checks pass.
#[derive(Clone, Default)]
struct Checks {
    checks: Vec<Check>,
    line: usize,
}

impl Checks {
    fn into_function(self) -> TremorFnWrapper {
        TremorFnWrapper::new("extractor".to_owned(), "limit".to_owned(), Box::new(self))
    }
}

impl TremorFn for Checks {
    fn invoke<'event>(&self, _: &EventContext, args: &[&Value<'event>]) -> FResult<Value<'event>> {
        let mut time = grok::MAX_TIME;
        let checked = self.checks.iter().try_for_each(|check| check.run(args[0], &mut time));
        checked.map(|()| args[0].clone()).map_err(|error| {
            to_runtime_error(mfa("extractor", "limit", 1), format!("match in line {}: {error}", self.line))
        })
    }

    fn boxed_clone(&self) -> Box<dyn TremorFn> {
        Box::new(self.clone())
    }

    fn arity(&self) -> RangeInclusive<usize> {
        1..=1
    }
}
