//! What several routes share, mostly conversions of the state to the API's types. It imports no route.

pub(super) mod apps;
pub(super) mod capacity;
pub(super) mod changes;
pub(super) mod data;
pub(super) mod delivery;
pub(super) mod enums;
pub(super) mod instances;
pub(super) mod interruptions;
pub(super) mod lines;
pub(super) mod nodes;
pub(super) mod outbox;
pub(super) mod queue;
pub(super) mod read;
pub(super) mod services;
pub(super) mod status;
pub(super) mod summary;
pub(super) mod targets;
pub(super) mod tasks;
pub(super) mod tokens;
pub(super) mod usage;
