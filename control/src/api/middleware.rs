//! What applies to requests on any route: access control, limits, auditing and replay. It imports no route.

pub(super) mod access;
mod audit;
mod browsers;
pub(super) mod idempotency;
pub(super) mod readers;
pub(super) mod session;
pub(super) mod site;
