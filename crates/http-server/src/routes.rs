//! Builds a router from the routes that `longshore_api` declares. A handler compiles only if its types match the
//! declaration.

use crate::input::{FromBody, Input};
use crate::reply::{IntoReply, Reply};
use crate::{Problem, array, connection};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, on};
use flate2::read::DeflateDecoder;
use futures_util::future::{BoxFuture, FutureExt as _};
use longshore_api::route::Spec;
use longshore_api::{Raw, Route, Upload, openapi};
use serde::de::DeserializeOwned;
use std::sync::{Arc, LazyLock};

/// The default size limit of a request body.
const DEFAULT_MAX_BODY_BYTES: usize = 1024 * 1024;

/// The text of [`openapi::document`].
static OPENAPI_DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    let compressed: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/openapi.deflate"));
    std::io::read_to_string(DeflateDecoder::new(compressed)).expect("the build script has compressed it")
});

/// Returns the OpenAPI document, which takes less room in a binary than [`openapi::document`].
pub fn openapi_document() -> &'static str {
    &OPENAPI_DOCUMENT
}

type ResponseFuture = BoxFuture<'static, Result<Response, Problem>>;
/// Decodes a request, and starts to handle it.
type Handler<S> = Box<dyn Fn(S, BufferedRequest) -> Result<ResponseFuture, Problem> + Send + Sync>;

/// A set of routes whose handlers take the state `S`.
pub struct Routes<S> {
    state: S,
    endpoints: Vec<Endpoint>,
}

/// A route with its handler. Cheap to clone.
#[derive(Clone)]
pub struct Endpoint {
    /// The route's declaration.
    pub spec: &'static Spec,
    /// The size limit of the body, in bytes. `None` if the handler streams the body.
    max_body_bytes: Option<usize>,
    handler: Arc<dyn Fn(BufferedRequest) -> Result<ResponseFuture, Problem> + Send + Sync>,
}

/// A request whose body has been buffered, unless it is a streamed upload.
#[derive(Debug)]
pub struct BufferedRequest {
    /// The request head. For an upload, it also holds the body stream.
    pub request: Request,
    /// The buffered body. Empty for an upload.
    pub bytes: bytes::Bytes,
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    pub const fn new(state: S) -> Self {
        Self { state, endpoints: Vec::new() }
    }

    /// Adds a route with the default body limit.
    pub fn add<const N: usize, Q, B, R, F, T>(
        self,
        route: Route<N, Q, B, R>,
        handler: impl Fn(State<S>, Input<N, Q, B::Value>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + 'static,
        B: FromBody,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
        T: IntoReply<R> + 'static,
    {
        self.add_limited(route, DEFAULT_MAX_BODY_BYTES, handler)
    }

    /// Adds a route whose body may have up to `limit` bytes.
    pub fn add_limited<const N: usize, Q, B, R, F, T>(
        self,
        route: Route<N, Q, B, R>,
        limit: usize,
        handler: impl Fn(State<S>, Input<N, Q, B::Value>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + 'static,
        B: FromBody,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
        T: IntoReply<R> + 'static,
    {
        let spec = route.spec();
        let handler = move |state, received| {
            let input = Input::parse::<B>(spec, received)?;
            Ok(respond(spec, Box::pin(handler(State(state), input))))
        };
        self.push(spec, (!B::IS_STREAMED).then_some(limit), Box::new(handler))
    }

    /// Adds a route with a raw body of any size, which its handler streams.
    pub fn add_streamed<const N: usize, Q, R, F, T>(
        self,
        route: Route<N, Q, Raw, R>,
        handler: impl Fn(State<S>, Input<N, Q, Body>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + 'static,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
        T: IntoReply<R> + 'static,
    {
        let spec = route.spec();
        let handler = move |state, received| {
            let input = Input::parse::<Upload>(spec, received)?;
            Ok(respond(spec, Box::pin(handler(State(state), input))))
        };
        self.push(spec, None, Box::new(handler))
    }

    fn push(mut self, spec: &'static Spec, max_body_bytes: Option<usize>, handler: Handler<S>) -> Self {
        let state = self.state.clone();
        let handler = Arc::new(move |received| handler(state.clone(), received));
        self.endpoints.push(Endpoint { spec, max_body_bytes, handler });
        self
    }

    /// Applies `register`, a function that adds a group of routes, so that such calls can be chained.
    pub fn with(self, register: fn(Self) -> Self) -> Self {
        register(self)
    }

    /// Adds routes whose handlers take a different state.
    pub fn merge<T>(mut self, other: Routes<T>) -> Self {
        self.endpoints.extend(other.endpoints);
        self
    }

    /// Adds `/v1/openapi.json`.
    pub fn with_openapi(self) -> Self {
        self.add(openapi::DOCUMENT, async |_, _| {
            Ok(Reply::stream(openapi_document()).header("content-type", "application/json"))
        })
    }

    /// Builds the router. It passes every request to `serve`, which must authorize it and call the endpoint.
    pub fn finish<F>(self, serve: impl Fn(Endpoint, Request) -> F + Clone + Send + Sync + 'static) -> Router
    where
        F: Future<Output = Response> + Send + 'static,
    {
        let mut router = Router::new();
        for endpoint in &self.endpoints {
            let method = MethodFilter::try_from(endpoint.spec.method.clone()).expect("routes use standard methods");
            for path in paths(endpoint.spec, &self.endpoints) {
                let endpoint = endpoint.clone();
                let serve = serve.clone();
                let handler = move |mut request: Request| {
                    let is_array = array::is_requested(&request);
                    if is_array {
                        request.extensions_mut().insert(array::WantsArray);
                    }
                    serve(endpoint, request).map(move |reply| if is_array { array::from_lines(reply) } else { reply })
                };
                router = router.route(path, on(method, handler));
            }
        }
        router
    }
}

/// Encodes a handler's result. It is compiled once for each type of result, and not for each handler.
fn respond<R, T: IntoReply<R> + 'static>(
    spec: &'static Spec,
    result: BoxFuture<'static, Result<T, Problem>>,
) -> ResponseFuture {
    Box::pin(async move { Ok(result.await?.into_reply().finish(spec)) })
}

/// Returns the paths to register for a route. A wildcard route also serves the fixed paths below it that use another
/// method, because `watch` and `txn` are valid keys.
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

    /// Buffers the body, unless the handler streams it.
    ///
    /// # Errors
    /// Fails if the body is too large or incomplete, or the memory budget is exhausted.
    pub async fn receive(&self, mut request: Request) -> Result<BufferedRequest, Problem> {
        let bytes = match self.max_body_bytes {
            Some(limit) => connection::read_body(&mut request, limit).await?,
            None => bytes::Bytes::new(),
        };
        Ok(BufferedRequest { request, bytes })
    }

    /// Runs the handler.
    pub async fn run(&self, received: BufferedRequest) -> Response {
        match (self.handler)(received) {
            Ok(response) => response.await.into_response(),
            Err(problem) => problem.into_response(),
        }
    }
}
