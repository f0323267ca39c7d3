//! A script operator and its state. An event on which the script fails is emitted through the `err` port.

use super::{EmittedEvents, Operator};
use crate::event::{Event, Port};
use crate::log::redact;
use crate::prelude::*;
use crate::troy::{ExtractorLimiter, error_at};
use std::mem::take;
use tremor_script::Result;
use tremor_script::ast::optimizer::Optimizer;
use tremor_script::ast::visitors::ArgsRewriter;
use tremor_script::ast::walkers::QueryWalker;
use tremor_script::ast::{Helper, ScriptDefinition};
use tremor_script::highlighter::Dumb;

/// The operator that runs a Troy script on each event.
pub(crate) struct Script {
    definition: ScriptDefinition<'static>,
    /// The script's `state` value, which persists across events.
    state: Value<'static>,
}

impl Script {
    /// Builds the operator. All arguments of the definition must be bound.
    pub(crate) fn new(mut definition: ScriptDefinition<'static>, helper: &mut Helper<'static, '_>) -> Result<Self> {
        Optimizer::new(helper).walk_definitional_args(&mut definition.params)?;
        let mut rewriter = ArgsRewriter::new(definition.params.render()?, helper, definition.params.meta());
        rewriter.walk_script_defn(&mut definition)?;
        Optimizer::new(helper).walk_script_defn(&mut definition)?;
        ExtractorLimiter::new().walk_script_defn(&mut definition)?;
        let state = match &definition.script.state {
            Some(initial) => {
                initial.as_lit().ok_or_else(|| error_at(initial, "the initial state must be a constant"))?.clone()
            }
            None => Value::null(),
        };
        Ok(Self { definition, state })
    }
}

impl Operator for Script {
    fn on_event(&mut self, port: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let script = if *port == Port::In { Some(&self.definition.script) } else { self.definition.named.get(port) };
        let context = EventContext::new(event.ingest_ns, event.origin.as_deref());
        let output_port = event.data.rent_mut(|data| {
            let (value, meta) = data.parts_mut();
            let error = match script.map(|script| script.run(&context, AggrType::Emit, value, &mut self.state, meta)) {
                Some(Ok(Return::Drop)) => return None,
                Some(Ok(Return::EmitEvent { port })) => return port.or(Some(Port::Out)),
                Some(Ok(Return::Emit { value: result, port })) => {
                    *value = result;
                    return port.or(Some(Port::Out));
                }
                Some(Err(error)) => Dumb::error_to_string(&error).unwrap_or_else(|_| error.to_string()),
                None => format!("unknown port: `{port}`"),
            };
            *value = literal!({"error": redact(error), "event": take(value)});
            Some(Port::Err)
        });
        if let Some(port) = output_port {
            out.push((port, event));
        }
        Ok(())
    }
}
