//! Host functions that return a script's instance name and node id, and the bounds of the window that is closing.

use crate::prelude::*;
use std::cell::Cell;
use std::env;
use std::ops::RangeInclusive;
use std::sync::{LazyLock, PoisonError};
use tremor_script::registry::{FResult, FunctionError, mfa};
use tremor_script::{FN_REGISTRY, TremorFn};

thread_local! {
    /// The start and the end of the window whose result is being evaluated. The interpreter's context has no room.
    pub(crate) static CURRENT_WINDOW: Cell<Option<[u64; 2]>> = const { Cell::new(None) };
}

static REGISTRIES: LazyLock<(Registry, AggrRegistry)> = LazyLock::new(|| {
    let instance = env::var("LONGSHORE_INSTANCE").unwrap_or_else(|_| "tremor".to_owned());
    let node: u64 = env::var("LONGSHORE_SHORT_ID").ok().and_then(|id| id.parse().ok()).unwrap_or(0);
    // Modules are always parsed with the global registry.
    let mut registry = FN_REGISTRY.write().unwrap_or_else(PoisonError::into_inner);
    for (module, name, value) in [("system", "instance", Value::from(instance)), ("cluster", "node_id", node.into())] {
        registry.insert(TremorFnWrapper::new(module.to_owned(), name.to_owned(), Box::new(FixedValueFn(value))));
    }
    for (index, name) in ["start_ns", "end_ns"].into_iter().enumerate() {
        let function = Box::new(WindowBoundFn { name, index });
        registry.insert(TremorFnWrapper::new("current_window".to_owned(), name.to_owned(), function));
    }
    super::guards::install(&mut registry);
    super::zones::install(&mut registry);
    (registry.clone(), tremor_script::aggr_registry())
});

/// The registries of functions and aggregate functions that scripts can call.
pub(super) fn registries() -> &'static (Registry, AggrRegistry) {
    &REGISTRIES
}

/// Returns a fixed value. It is not marked as constant, because an argument's default would then be evaluated on the
/// machine that packs the app.
#[derive(Clone)]
struct FixedValueFn(Value<'static>);

impl TremorFn for FixedValueFn {
    fn invoke<'event>(&self, _: &EventContext, _: &[&Value<'event>]) -> FResult<Value<'event>> {
        Ok(self.0.clone())
    }

    fn boxed_clone(&self) -> Box<dyn TremorFn> {
        Box::new(self.clone())
    }

    fn arity(&self) -> RangeInclusive<usize> {
        0..=0
    }
}

#[derive(Clone)]
struct WindowBoundFn {
    name: &'static str,
    index: usize,
}

impl TremorFn for WindowBoundFn {
    fn invoke<'event>(&self, _: &EventContext, _: &[&Value<'event>]) -> FResult<Value<'event>> {
        CURRENT_WINDOW.get().map(|bounds| bounds[self.index].into()).ok_or_else(|| FunctionError::RuntimeError {
            mfa: mfa("current_window", self.name, 0),
            error: "only the result and the `having` of a select with a window can use this function".to_owned(),
        })
    }

    fn boxed_clone(&self) -> Box<dyn TremorFn> {
        Box::new(self.clone())
    }

    fn arity(&self) -> RangeInclusive<usize> {
        0..=0
    }
}
