//! Builds a router from the routes that `longshore_api` declares. A handler compiles only if it has the declared types.

use crate::input::{FromBody, Input};
use crate::reply::{Reply, Responds};
use crate::{Problem, caller};
use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, on};
use futures_util::future::BoxFuture;
use longshore_api::route::Spec;
use longshore_api::{Route, openapi};
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// The default limit of a request body, in bytes.
const MAX_BODY: usize = 1024 * 1024;

/// Routes whose handlers take the state `S`.
pub struct Routes<S> {
    state: S,
    endpoints: Vec<Endpoint>,
}

/// A route with its handler. Cheap to clone.
#[derive(Clone)]
pub struct Endpoint {
    /// The declaration.
    pub spec: &'static Spec,
    /// The limit of the body; `None` if the handler streams it.
    limit: Option<usize>,
    handler: Arc<dyn Fn(Received) -> BoxFuture<'static, Result<Response, Problem>> + Send + Sync>,
}

/// A request whose body has been read, unless it is an upload.
#[derive(Debug)]
pub struct Received {
    /// The head, and the body of an upload.
    pub request: Request,
    /// Any other body.
    pub bytes: bytes::Bytes,
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// No routes yet.
    pub const fn new(state: S) -> Self {
        Self { state, endpoints: Vec::new() }
    }

    /// Serves a route.
    pub fn add<const N: usize, Q, B, R, F, T>(
        self,
        route: Route<N, Q, B, R>,
        handler: impl Fn(State<S>, Input<N, Q, B::Value>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + 'static,
        B: FromBody,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
        T: Responds<R>,
    {
        self.add_limited(route, MAX_BODY, handler)
    }

    /// Serves a route whose body may have `limit` bytes.
    pub fn add_limited<const N: usize, Q, B, R, F, T>(
        mut self,
        route: Route<N, Q, B, R>,
        limit: usize,
        handler: impl Fn(State<S>, Input<N, Q, B::Value>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + 'static,
        B: FromBody,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
        T: Responds<R>,
    {
        let (spec, state) = (route.spec(), self.state.clone());
        let handler = move |received| -> BoxFuture<'static, _> {
            let running = Input::parse::<B>(spec, received).map(|input| handler(State(state.clone()), input));
            Box::pin(async move { Ok(running?.await?.into_reply().finish(spec)) })
        };
        self.endpoints.push(Endpoint { spec, limit: (!B::IS_STREAMED).then_some(limit), handler: Arc::new(handler) });
        self
    }

    /// Adds the routes of a subject.
    pub fn with(self, subject: fn(Self) -> Self) -> Self {
        subject(self)
    }

    /// Adds routes that have another state.
    pub fn merge<T>(mut self, other: Routes<T>) -> Self {
        self.endpoints.extend(other.endpoints);
        self
    }

    /// Adds `/v1/openapi.json`.
    pub fn with_openapi(self) -> Self {
        self.add(openapi::DOCUMENT, async |_, _| {
            Ok(Reply::stream(openapi::document()).header("content-type", "application/json"))
        })
    }

    /// The router. Every request goes to `serve`, which authorizes it and calls the endpoint.
    pub fn finish<F>(self, serve: impl Fn(Endpoint, Request) -> F + Clone + Send + Sync + 'static) -> Router
    where
        F: Future<Output = Response> + Send + 'static,
    {
        let mut router = Router::new();
        for endpoint in &self.endpoints {
            let method = MethodFilter::try_from(endpoint.spec.method.clone()).expect("routes use standard methods");
            for path in paths(endpoint.spec, &self.endpoints) {
                let (endpoint, serve) = (endpoint.clone(), serve.clone());
                router = router.route(path, on(method, move |request: Request| serve(endpoint, request)));
            }
        }
        router
    }
}

/// A wildcard also serves the fixed paths below it that have another method: `watch` and `txn` are valid keys.
fn paths(spec: &Spec, all: &[Endpoint]) -> Vec<&'static str> {
    let Some((prefix, _)) = spec.path.split_once("{*") else { return vec![spec.path] };
    let is_below =
        |other: &&Spec| other.path.starts_with(prefix) && other.path != spec.path && other.method != spec.method;
    all.iter().map(|other| other.spec).filter(is_below).map(|other| other.path).chain([spec.path]).collect()
}

impl Endpoint {
    /// Reads the body and runs the handler.
    pub async fn call(self, request: Request) -> Response {
        match self.receive(request).await {
            Ok(received) => self.run(received).await,
            Err(problem) => problem.into_response(),
        }
    }

    /// Reads the body.
    ///
    /// # Errors
    /// When it is too large or incomplete.
    pub async fn receive(&self, mut request: Request) -> Result<Received, Problem> {
        let bytes = match self.limit {
            Some(limit) => caller::read_body(&mut request, limit).await?,
            None => bytes::Bytes::new(),
        };
        Ok(Received { request, bytes })
    }

    /// Runs the handler.
    pub async fn run(&self, received: Received) -> Response {
        (self.handler)(received).await.into_response()
    }
}
