//! Builds the router. A route cannot be added without the scope that it needs.

use super::Context;
use super::access::{self, Access, Guard};
use axum::Router;
use axum::handler::Handler as _;
use axum::middleware::from_fn_with_state;
use axum::routing::MethodRouter;
use longshore_http::{Problem, whole_body};
use longshore_wire::{Code, Failure};
use std::sync::Arc;

/// Largest JSON body, in bytes. Archives, values and transactions have limits of their own.
const MAX_BODY: usize = 1024 * 1024;

/// The routes of one listener.
pub(super) struct Routes {
    router: Router<Arc<Context>>,
    context: Arc<Context>,
    guard: Guard,
}

impl Routes {
    pub(super) fn new(context: Arc<Context>, guard: Guard) -> Self {
        Self { router: Router::new(), context, guard }
    }

    /// Adds a route whose body is JSON or empty.
    pub(super) fn route(self, path: &str, access: Access, methods: MethodRouter<Arc<Context>>) -> Self {
        self.raw(path, access, methods.route_layer(from_fn_with_state(MAX_BODY, whole_body)))
    }

    /// Adds a route whose handler reads and limits the body itself, or ignores it.
    pub(super) fn raw(mut self, path: &str, access: Access, methods: MethodRouter<Arc<Context>>) -> Self {
        let authorize = from_fn_with_state((Arc::clone(&self.context), self.guard, access), access::enter);
        self.router = self.router.route(path, methods.route_layer(authorize));
        self
    }

    /// Adds routes that are shared with the app socket.
    pub(super) fn merge(mut self, access: Access, routes: Router<Arc<Context>>) -> Self {
        let authorize = from_fn_with_state((Arc::clone(&self.context), self.guard, access), access::enter);
        self.router = self.router.merge(routes.route_layer(authorize));
        self
    }

    pub(super) fn finish(self) -> Router {
        let state = (Arc::clone(&self.context), self.guard, Access::ReadOrOperate);
        let authorize = from_fn_with_state(state, access::enter);
        let no_path = || async { Problem::from(Failure::new(Code::NotFound, "there is no such path in the API")) };
        let no_method = || async { Problem::method_not_allowed() };
        self.router
            .fallback(no_path.layer(authorize.clone()))
            .method_not_allowed_fallback(no_method.layer(authorize))
            .with_state(self.context)
    }
}
