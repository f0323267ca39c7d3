//! `select`: evaluates `where`, `group by`, windows, the target expression and `having`.

mod frames;
mod grouped;

use super::window::Window;
use super::{EmittedEvents, Operator};
use crate::event::{Event, Port};
use crate::prelude::*;
use crate::troy::{ExtractorLimiter, error_at};
use grouped::GroupedSelect;
use tremor_script::ast::optimizer::Optimizer;
use tremor_script::ast::walkers::QueryWalker;
use tremor_script::ast::{Helper, ImutExpr, RunConsts, SelectStmt, WindowDefinition};
use tremor_script::errors::query_guard_not_bool_err;
use tremor_script::interpreter::{Env, LocalStack};
use tremor_script::{Result, SelectType};

const EXEC_OPTIONS: ExecOpts = ExecOpts { result_needed: true, aggr: AggrType::Emit };

/// Builds the operator for a select. Returns `None` if the select passes all events through unchanged.
pub(crate) fn build_select(
    ast: &SelectStmt<'static>,
    helper: &Helper<'static, '_>,
) -> Result<Option<Box<dyn Operator>>> {
    if matches!(ast.complexity(), SelectType::Passthrough) {
        return Ok(None);
    }
    if let Some(aggregate) = ast.aggregates.first()
        && ast.stmt.windows.is_empty()
    {
        return Err(error_at(aggregate, "an aggregate function needs a window; write `from STREAM[WINDOW]`"));
    }
    let mut windows = Vec::new();
    for name in &ast.stmt.windows {
        let unknown = || error_at(&name.id, format!("there is no window `{}`", name.id));
        let mut definition: WindowDefinition = helper.get(&name.id)?.ok_or_else(unknown)?;
        Optimizer::new(helper).walk_window_defn(&mut definition)?;
        ExtractorLimiter::new().walk_window_defn(&mut definition)?;
        windows.push(Window::new(definition)?);
    }
    let mut statement = Statement { ast: ast.clone(), windows };
    ExtractorLimiter::new().walk_select_stmt(&mut statement.ast)?;
    Ok(Some(if statement.windows.is_empty() && ast.stmt.maybe_group_by.is_none() {
        Box::new(PlainSelect { statement, group: literal!([null, "[null]"]) })
    } else {
        Box::new(GroupedSelect::new(statement))
    }))
}

/// A select without groups or windows, which modifies the event in place.
struct PlainSelect {
    statement: Statement,
    group: Value<'static>,
}

impl Operator for PlainSelect {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let Self { statement, group } = self;
        let select = &statement.ast.stmt;
        let context = EventContext::new(event.ingest_ns, event.origin.as_deref());
        let passes = event.data.rent_mut(|data| {
            let env = statement.env(&context, group, &NULL);
            let (value, meta) = data.parts_mut();
            if !statement.condition_holds(select.maybe_where.as_ref(), &env, (value, meta))? {
                return Ok(false);
            }
            if matches!(statement.ast.complexity(), SelectType::Normal) {
                *value = statement.evaluate(&select.target, &env, (value, meta))?;
            }
            statement.condition_holds(select.maybe_having.as_ref(), &env, (value, meta))
        });
        match passes {
            Ok(true) => out.push((Port::Out, event)),
            Ok(false) => {}
            Err(_) => out.push((Port::Err, event)),
        }
        passes.map(drop)
    }

    fn is_stateless(&self) -> bool {
        true
    }
}

/// The immutable part of a select.
struct Statement {
    ast: SelectStmt<'static>,
    windows: Vec<Window>,
}

/// An event's value and metadata.
type EventParts<'a, 'event> = (&'a Value<'event>, &'a Value<'event>);

impl Statement {
    /// Whether a timer tick, without an event, can close one of the select's windows.
    fn closes_on_tick(&self) -> bool {
        self.windows.first().is_some_and(Window::closes_on_tick)
    }

    /// Returns the event's groups: none if `where` rejects it, and possibly several with `each`.
    fn group_values(&self, event: &Event, cardinality: usize) -> Result<Vec<Vec<Value<'static>>>> {
        let context = event_context(event, cardinality);
        let (value, meta) = event.data.parts();
        if !self.condition_holds(
            self.ast.stmt.maybe_where.as_ref(),
            &self.env(&context, &NULL, &NULL),
            (value, meta),
        )? {
            return Ok(Vec::new());
        }
        match &self.ast.stmt.maybe_group_by {
            Some(group_by) => group_by.generate_groups(&context, value, meta),
            None => Ok(vec![vec![Value::null()]]),
        }
    }

    /// Builds the interpreter environment for the select's expressions, with these values for `group` and `window`.
    fn env<'a>(
        &'a self,
        context: &'a EventContext,
        group: &'a Value<'static>,
        window: &'a Value<'static>,
    ) -> Env<'a, 'static> {
        let consts = RunConsts { group, window, ..self.ast.consts.run() };
        Env { context, consts, aggrs: &[], recursion_limit: tremor_script::recursion_limit() }
    }

    fn evaluate<'e>(
        &self,
        expression: &ImutExpr<'static>,
        env: &Env<'_, 'e>,
        data: EventParts<'_, 'e>,
    ) -> Result<Value<'e>> {
        let locals = LocalStack::with_size(self.ast.locals);
        Ok(expression.run(EXEC_OPTIONS, env, data.0, &NULL, data.1, &locals)?.into_owned())
    }

    fn condition_holds<'e>(
        &self,
        condition: Option<&ImutExpr<'static>>,
        env: &Env<'_, 'e>,
        data: EventParts<'_, 'e>,
    ) -> Result<bool> {
        let Some(condition) = condition else { return Ok(true) };
        let result = self.evaluate(condition, env, data)?;
        result.as_bool().ok_or_else(|| query_guard_not_bool_err(&self.ast, condition, &result))
    }
}

fn event_context(event: &Event, cardinality: usize) -> EventContext<'_> {
    let mut context = EventContext::new(event.ingest_ns, event.origin.as_deref());
    context.cardinality = cardinality;
    context
}
