//! Wraps MiniJinja with resource limits, and with error messages that do not leak secrets.

use super::program::Program;
use super::{RenderError, coercion, filters};
use longshore_wire::level::SAFE_CHANGES;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::ValueKind;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, UndefinedBehavior, Value, escape_formatter};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{io, thread};

/// The fuel shared by all templates of a task. One unit covers an instruction or 64 bytes, so at most about 32 MB are
/// allocated.
const MAX_FUEL: u64 = 500_000;
/// The render thread's stack size. It is large because the compiler and destructors recurse; untouched pages are free.
const STACK_BYTES: usize = 64 << 20;
/// No-break spaces and typographic quotes, which come with text that is copied from a web page.
const LOOKALIKES: [char; 7] = ['\u{a0}', '\u{202f}', '\u{200b}', '‘', '’', '“', '”'];
/// Maximum length of a template excerpt or engine message quoted in an error.
const MAX_QUOTED_CHARS: usize = 120;

/// The variables available to a template, by name.
pub(super) type Context = BTreeMap<&'static str, Value>;

/// The language in which templates are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Plain MiniJinja, for the archives of releases before level 9.
    Original,
    /// Adds filters and Python's methods, and reads numbers and booleans from text where an operator needs them.
    Extended,
}

impl Syntax {
    pub(super) const fn of_level(syntax_level: u32) -> Self {
        if syntax_level >= SAFE_CHANGES { Self::Extended } else { Self::Original }
    }
}

/// A MiniJinja environment whose templates share one fuel budget.
#[derive(Clone)]
pub(super) struct Engine {
    syntax: Syntax,
    environment: Environment<'static>,
}

impl Engine {
    /// Runs `work` on a thread with a large stack.
    pub(super) fn run<T: Send>(syntax: Syntax, work: impl FnOnce(&mut Self) -> T + Send) -> io::Result<T> {
        thread::scope(|scope| {
            let thread =
                thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || work(&mut Self::new(syntax)))?;
            thread.join().map_err(|_| io::Error::other("the template engine panicked"))
        })
    }

    /// Runs `work` on a thread that is abandoned after a timeout. Only a process that exits after the error may call this.
    pub(super) fn with_timeout<T: Send + 'static>(
        &mut self,
        timeout: Duration,
        work: impl FnOnce(&mut Self) -> Result<T, RenderError> + Send + 'static,
    ) -> Result<T, RenderError> {
        let (sender, receiver) = mpsc::sync_channel(1);
        let mut engine = self.clone();
        let spawned = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            let result = work(&mut engine);
            let _ = sender.send((engine, result));
        });
        spawned.map_err(|error| format!("cannot check the template: {error}"))?;
        let (engine, result) = receiver.recv_timeout(timeout).map_err(|error| match error {
            RecvTimeoutError::Timeout => {
                format!("the template is still running after {} s, so it exceeds the CPU limit", timeout.as_secs())
            }
            RecvTimeoutError::Disconnected => "the template engine panicked".to_owned(),
        })?;
        *self = engine;
        result
    }

    fn new(syntax: Syntax) -> Self {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        let delimiters = SyntaxConfig::builder().keep_trailing_newline(true).build();
        environment.set_syntax(delimiters.expect("the default delimiters are valid"));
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
        if syntax == Syntax::Extended {
            filters::register(&mut environment);
            coercion::register(&mut environment);
        }
        Self { syntax, environment }
    }

    /// Compiles a template.
    pub(super) fn compile<'a>(&self, source: &'a str) -> Result<Program<'a>, RenderError> {
        Program::compile(source, self.environment.syntax()).map_err(|error| {
            let mut error = to_render_error(&error);
            let line = source.lines().nth(error.line.unwrap_or(1).saturating_sub(1)).unwrap_or_default();
            if let Some(character) = line.chars().find(|character| LOOKALIKES.contains(character)) {
                error.reason +=
                    &format!("; the line has U+{:04X}, which is not a plain space or quote", u32::from(character));
            }
            error
        })
    }

    /// Whether this engine has a filter of that name.
    pub(super) fn has_filter(&self, name: &str) -> bool {
        minijinja::tests::is_filter(&self.environment.empty_state(), name)
    }

    /// Whether this engine has a test of that name.
    pub(super) fn has_test(&self, name: &str) -> bool {
        minijinja::tests::is_test(&self.environment.empty_state(), name)
    }

    /// Whether some kind of value has a method of that name.
    pub(super) fn has_method(&self, name: &str) -> bool {
        filters::is_method(&mut self.environment.empty_state(), name)
    }

    /// Returns the context variables that a template references, such as `labels.site`.
    pub(super) fn referenced_variables(&self, source: &str) -> Result<BTreeSet<String>, RenderError> {
        let template = super::depth::check(source).and_then(|()| self.environment.template_from_str(source));
        let template = template.map_err(|error| to_render_error(&error))?;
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
        let Err(error) = self.evaluate(source, context) else { return Ok(()) };
        let is_certain = match error.kind() {
            ErrorKind::UnknownFilter | ErrorKind::UnknownFunction | ErrorKind::UnknownTest => true,
            ErrorKind::TooManyArguments | ErrorKind::OutOfFuel => true,
            // A placeholder lacks the methods of the map or list that it may stand for.
            ErrorKind::UnknownMethod => !self.compile(source)?.methods().all(|name| self.has_method(name)),
            _ => false,
        };
        if is_certain { Err(to_render_error(&error)) } else { Ok(()) }
    }

    /// Renders a template, and deducts the fuel that it used from the shared budget.
    fn evaluate(&mut self, source: &str, context: Context) -> Result<String, Error> {
        let mut program = Program::compile(source, self.environment.syntax())?;
        if self.syntax == Syntax::Extended {
            program.insert_coercions(&context);
        }
        let (text, remaining_fuel) = program.run(&self.environment, context)?;
        self.environment.set_fuel(remaining_fuel);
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
