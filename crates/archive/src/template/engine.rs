//! Wraps MiniJinja with resource limits, and with error messages that do not leak secrets.

use super::RenderError;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::ValueKind;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, UndefinedBehavior, Value, escape_formatter};
use std::collections::{BTreeMap, BTreeSet};
use std::{io, thread};

/// The fuel shared by all templates of a task. One unit covers an instruction or 64 bytes, so at most about 32 MB are
/// allocated.
const MAX_FUEL: u64 = 500_000;
/// The render thread's stack size. It is large because the compiler and destructors recurse; untouched pages are free.
const STACK_BYTES: usize = 64 << 20;
/// Maximum length of a template excerpt or engine message quoted in an error.
const MAX_QUOTED_CHARS: usize = 120;

/// The variables available to a template, by name.
pub(super) type Context = BTreeMap<&'static str, Value>;

/// A MiniJinja environment whose templates share one fuel budget.
pub(super) struct Engine {
    environment: Environment<'static>,
}

impl Engine {
    /// Runs `work` on a thread with a large stack.
    pub(super) fn run<T: Send>(work: impl FnOnce(&mut Self) -> T + Send) -> io::Result<T> {
        thread::scope(|scope| {
            let thread =
                thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || work(&mut Self::new()))?;
            thread.join().map_err(|_| io::Error::other("the template engine panicked"))
        })
    }

    fn new() -> Self {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        let syntax = SyntaxConfig::builder().keep_trailing_newline(true).build();
        environment.set_syntax(syntax.expect("the default delimiters are valid"));
        // Print booleans as `true` and `false`, as configuration files expect, and not in Python's spelling.
        environment.set_formatter(|out, state, value| match value.kind() {
            ValueKind::Bool => Ok(out.write_str(if value.is_true() { "true" } else { "false" })?),
            _ => escape_formatter(out, state, value),
        });
        environment.set_fuel(Some(MAX_FUEL));
        // Debug mode makes errors name the undefined variable.
        environment.set_debug(true);
        // `debug` prints all inputs. `namespace` would let a template build a reference cycle, which is never freed.
        environment.remove_global("debug");
        environment.remove_global("namespace");
        Self { environment }
    }

    /// Returns the context variables that a template references, such as `labels.site`.
    pub(super) fn referenced_variables(&self, source: &str) -> Result<BTreeSet<String>, RenderError> {
        let template = self.environment.template_from_str(source).map_err(|error| to_render_error(&error))?;
        let is_builtin = |name: &String| self.environment.globals().any(|(global, _)| global == name);
        Ok(template.undeclared_variables(true).into_iter().filter(|name| !is_builtin(name)).collect())
    }

    /// Renders a template. If the context has secrets, errors omit the details that could leak them.
    pub(super) fn render(&mut self, source: &str, context: Context) -> Result<String, RenderError> {
        let has_secrets = context.contains_key("secrets");
        self.evaluate(source, context).map_err(|error| match error.kind() {
            ErrorKind::OutOfFuel => to_render_error(&error),
            // The details may quote a value, or anything computed from it.
            kind if has_secrets => {
                let line = source.lines().nth(error.line().unwrap_or(1).saturating_sub(1)).unwrap_or_default();
                RenderError { line: error.line(), reason: format!("{kind} in `{}`", truncate(line.trim())) }
            }
            _ => to_render_error(&error),
        })
    }

    /// Renders with placeholder inputs, and reports only the errors that do not depend on the inputs.
    pub(super) fn dry_run(&mut self, source: &str, context: Context) -> Result<(), RenderError> {
        use ErrorKind::{UnknownFilter, UnknownFunction, UnknownMethod, UnknownTest};
        match self.evaluate(source, context) {
            Err(error) if matches!(error.kind(), UnknownFilter | UnknownFunction | UnknownMethod | UnknownTest) => {
                Err(to_render_error(&error))
            }
            _ => Ok(()),
        }
    }

    /// Renders a template, and deducts the fuel that it used from the shared budget.
    fn evaluate(&mut self, source: &str, context: Context) -> Result<String, Error> {
        let captured = self.environment.template_from_str(source)?.render_captured(context)?;
        let remaining = captured.state().fuel_levels().map(|(_, remaining)| remaining);
        let text = captured.into_output();
        self.environment.set_fuel(remaining);
        Ok(text)
    }
}

fn to_render_error(error: &Error) -> RenderError {
    let reason = match (error.kind(), error.detail()) {
        (ErrorKind::OutOfFuel, _) => "the flow's templates exceed the CPU or memory limit".to_owned(),
        (kind, Some(detail)) => format!("{kind}: {}", truncate(detail)),
        (kind, None) => kind.to_string(),
    };
    RenderError { line: error.line(), reason }
}

/// Shortens a text to the maximum length that an error message may quote.
fn truncate(text: &str) -> String {
    text.char_indices().nth(MAX_QUOTED_CHARS).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}
