//! Wraps functions of the standard library: limits on their arguments, and a fresh seed for each random value.

use super::check_nesting;
use crate::prelude::*;
use anyhow::{Result, ensure};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use tremor_script::TremorFn;
use tremor_script::ast::warning::Class;
use tremor_script::registry::{FResult, mfa, to_runtime_error};

/// The standard library modules whose functions are wrapped with argument limits.
const GUARDED_MODULES: &[&str] = &["json", "random", "range"];
/// Limits the elements of a range and the characters of a random string, because events can supply these lengths.
const MAX_GENERATED_LEN: u32 = 4 << 20;

/// Whether `std::random` is seeded with each event's ingest time.
static IS_DETERMINISTIC: AtomicBool = AtomicBool::new(false);

/// Seeds `std::random` with each event's ingest time, as Tremor does.
pub(crate) fn make_random_deterministic() {
    IS_DETERMINISTIC.store(true, Ordering::Relaxed);
}

/// Replaces the functions of the guarded modules with wrappers that check their arguments.
pub(super) fn install(registry: &mut Registry) {
    for &module in GUARDED_MODULES {
        for (name, inner) in registry.find_module(module).cloned().into_iter().flatten() {
            registry.insert(TremorFnWrapper::new(module.to_owned(), name, Box::new(GuardedFn { module, inner })));
        }
    }
}

/// A standard library function, wrapped with argument limits and fresh random seeds.
#[derive(Clone)]
struct GuardedFn {
    module: &'static str,
    inner: TremorFnWrapper,
}

impl GuardedFn {
    fn check(&self, args: &[&Value]) -> Result<()> {
        let integer = |value: &Value| value.as_u64().map(i128::from).or(value.as_i64().map(i128::from)).unwrap_or(0);
        let length = match (self.module, self.inner.name(), args) {
            ("json", "decode", [Value::String(text)]) => return check_nesting(text.as_bytes()),
            ("random", "string", [length]) => integer(length),
            ("range", "range", [first, end]) => integer(end) - integer(first),
            _ => 0,
        };
        ensure!(length <= MAX_GENERATED_LEN.into(), "the result would be longer than {MAX_GENERATED_LEN} elements");
        Ok(())
    }
}

impl TremorFn for GuardedFn {
    fn invoke<'event>(&self, context: &EventContext, args: &[&Value<'event>]) -> FResult<Value<'event>> {
        let name = || mfa(self.module, self.inner.name(), args.len());
        self.check(args).map_err(|error| to_runtime_error(name(), error))?;
        // Tremor seeds with the ingest time, which many events share.
        let needs_seed = self.module == "random" && !IS_DETERMINISTIC.load(Ordering::Relaxed);
        let seeded = if needs_seed { Some(EventContext::new(rand::random(), None)) } else { None };
        self.inner.invoke(seeded.as_ref().unwrap_or(context), args)
    }

    fn boxed_clone(&self) -> Box<dyn TremorFn> {
        Box::new(self.clone())
    }

    fn arity(&self) -> RangeInclusive<usize> {
        self.inner.arity()
    }

    fn is_const(&self) -> bool {
        self.inner.is_const()
    }

    fn warning(&self) -> Option<(Class, String)> {
        self.inner.warning()
    }
}
