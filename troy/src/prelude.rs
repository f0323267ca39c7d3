//! Tremor's values and their traits. Use this instead of Tremor's prelude: with that in scope, `iter()` on a `Vec` or
//! a `HashMap` resolves to a trait method that allocates.

pub(crate) use tremor_script::prelude::{
    AggrRegistry, AggrType, BaseExpr, EventContext, EventOriginUri, EventPayload, ExecOpts, NULL, Ranged, Registry,
    Return, TremorFnWrapper, Value, ValueBuilder, base::*, derived::*, literal,
};
