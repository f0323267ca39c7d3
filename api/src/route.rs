//! Route declarations, which the client, the server and the OpenAPI document all share.

#[cfg(test)]
pub(crate) mod schema;

/// Outside the tests, routes do not refer to their schemas, so that no binary contains the code that builds them.
#[cfg(not(test))]
mod schema {
    pub(crate) type SchemaFn = fn();
    pub(crate) trait ToSchema {}
    impl<T> ToSchema for T {}
    pub(super) fn inline_schema<T>() {}
    pub(super) fn named_schema<T>() {}
}

use http::Method;
use schema::{SchemaFn, ToSchema, inline_schema, named_schema};
use std::marker::PhantomData;

/// Declares a module's routes: `NAME: METHOD "path", access, (query, body) -> response, options…;`. The options are
/// methods of `Spec`.
macro_rules! routes {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident: $method:ident $path:literal, $access:ident, ($query:ty, $body:ty) -> $response:ty
        $(, $option:ident($($argument:expr),*))*;
    )*) => {
        #[allow(unused_imports, reason = "each route module uses only some of the body formats")]
        use $crate::route::format::*;
        $(
            $(#[doc = $doc])+
            #[doc = concat!("\n`", stringify!($method), " ", $path, "`")]
            pub const $name: $crate::Route<{ $crate::route::count_parameters($path) }, $query, $body, $response> =
                $crate::Route::new(&const {
                    $crate::route::Spec::new::<$query, $body, $response>(
                        (concat!(module_path!(), "::", stringify!($name)), concat!($($doc, "\n"),+)),
                        &::http::Method::$method,
                        $path,
                        $crate::Access::$access,
                    )$(.$option($($argument),*))*
                });
        )*
        pub(crate) const ROUTES: &[$crate::route::Spec] = &[$(*$name.spec()),*];
    };
}

/// Declares response types. They ignore unknown fields, which a newer server may send.
macro_rules! responses {
    ($($item:item)*) => {$(
        #[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
        #[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
        $item
    )*};
}

/// Declares queries and request bodies. They reject unknown fields, so that a misspelled option is never ignored.
macro_rules! requests {
    ($($item:item)*) => { responses! { $(#[serde(deny_unknown_fields)] $item)* } };
}

pub use format::{Events, Json, Lines, Raw, Upload};

pub(crate) mod format {
    use std::marker::PhantomData;

    /// A body that is one JSON value.
    #[derive(Debug)]
    pub struct Json<T>(PhantomData<fn() -> T>);
    /// A stream with one JSON value per line.
    #[derive(Debug)]
    pub struct Lines<T>(PhantomData<fn() -> T>);
    /// A stream of server-sent events with JSON data.
    #[derive(Debug)]
    pub struct Events<T>(PhantomData<fn() -> T>);
    /// A body of raw bytes.
    #[derive(Debug)]
    pub struct Raw;
    /// A request body that is streamed, because it may not fit in memory.
    #[derive(Debug)]
    pub struct Upload;
}

/// A route with `N` path parameters, the query `Q`, the request body `B` and the response `R`.
#[derive(Debug)]
pub struct Route<const N: usize, Q, B, R>(&'static Spec, PhantomData<fn(Q, B) -> R>);

impl<const N: usize, Q, B, R> Route<N, Q, B, R> {
    pub(crate) const fn new(spec: &'static Spec) -> Self {
        Self(spec, PhantomData)
    }

    /// Returns the route's declaration.
    pub const fn spec(&self) -> &'static Spec {
        self.0
    }
}

impl<const N: usize, Q, B, R> Copy for Route<N, Q, B, R> {}

impl<const N: usize, Q, B, R> Clone for Route<N, Q, B, R> {
    fn clone(&self) -> Self {
        *self
    }
}

/// Who may call a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Access {
    /// Anyone, without a token.
    Public,
    /// A token with at least the scope `read`.
    Read,
    /// A token with at least the scope `operate`.
    Operate,
    /// A token with the scope `admin`.
    Admin,
    /// A task, on its app socket.
    Task,
    /// The Unix user that runs the worker, on the worker's own socket.
    Worker,
    /// A token with at least the scope `metrics`.
    Metrics,
    /// A token with the scope `forward` or `admin`.
    Forward,
}

/// Header names with their descriptions.
pub(crate) type Headers = &'static [(&'static str, &'static str)];
/// The media type of a body, and its schema if it holds JSON.
pub(crate) type Content = Option<(&'static str, Option<SchemaFn>)>;

/// The declaration of a route, without its types.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(not(test), allow(dead_code, reason = "the private fields are for the OpenAPI document"))]
pub struct Spec {
    /// The HTTP method.
    pub method: &'static Method,
    /// The path pattern. `{name}` matches one segment, and `{*name}` matches all remaining segments.
    pub path: &'static str,
    /// Who may call the route.
    pub access: Access,
    /// The usual HTTP status of a successful response.
    pub status: u16,
    /// Whether the route is served on the app socket.
    pub app_socket: bool,
    /// Whether the route accepts tokens that are restricted by a selector. All other routes reject them.
    pub site: bool,
    /// Whether the request id is committed atomically with the write. The client retries such writes automatically.
    pub dedup: bool,
    /// The path of the route's constant, from which the OpenAPI operation id is derived.
    pub(crate) name: &'static str,
    /// The route's doc comment, which becomes its OpenAPI summary and description.
    pub(crate) doc: &'static str,
    /// Produces the schema of the query parameters.
    pub(crate) query: SchemaFn,
    /// The media type and schema of the request body, if the route has one.
    pub(crate) body: Content,
    /// The media type and schema of the response body, if the route has one.
    pub(crate) response: Content,
    /// A second HTTP status that a successful response may have, and its body.
    pub(crate) also_response: Option<(u16, Content)>,
    /// An alternative media type of the response.
    pub(crate) media: Option<&'static str>,
    /// An alternative media type of the request body.
    pub(crate) accepts: Option<&'static str>,
    /// The documented request headers.
    pub(crate) headers: Headers,
    /// The documented response headers.
    pub(crate) reply_headers: Headers,
}

impl Spec {
    /// Whether a retry with the same request id receives the original response.
    pub fn takes_request_id(&self) -> bool {
        // An upgraded connection has no response to store, and a node that has left the cluster cannot store one.
        let is_storable = self.status != 101 && self.path != "/v1/cluster/leave";
        // Callers without write permission must not be able to fill the log by claiming request ids.
        let is_storable = is_storable && !matches!(self.access, Access::Public | Access::Read);
        self.dedup || (!self.method.is_safe() && is_storable && !matches!(self.access, Access::Task | Access::Worker))
    }

    pub(crate) const fn new<Q: ToSchema, B: Format, R: Format>(
        (name, doc): (&'static str, &'static str),
        method: &'static Method,
        path: &'static str,
        access: Access,
    ) -> Self {
        Self {
            method,
            path,
            access,
            status: 200,
            app_socket: matches!(access, Access::Task),
            site: false,
            dedup: false,
            name,
            doc,
            query: inline_schema::<Q>,
            body: B::CONTENT,
            response: R::CONTENT,
            also_response: None,
            media: None,
            accepts: None,
            headers: &[],
            reply_headers: &[],
        }
    }

    /// Sets the HTTP status of a successful response.
    pub(crate) const fn status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    /// Documents a second HTTP status that a successful response may have.
    pub(crate) const fn also_status(self, status: u16) -> Self {
        self.also_response(status, self.response)
    }

    /// Documents a second successful response, which has a body of its own.
    pub(crate) const fn also_response(self, status: u16, content: Content) -> Self {
        Self { also_response: Some((status, content)), ..self }
    }

    /// Adds an alternative media type for the response.
    pub(crate) const fn media(self, media: &'static str) -> Self {
        Self { media: Some(media), ..self }
    }

    /// Adds an alternative media type for the request.
    pub(crate) const fn accepts(self, media: &'static str) -> Self {
        Self { accepts: Some(media), ..self }
    }

    /// Sets the request headers that the OpenAPI document lists for the route.
    pub(crate) const fn headers(self, headers: Headers) -> Self {
        Self { headers, ..self }
    }

    /// Sets the response headers that the OpenAPI document lists for the route.
    pub(crate) const fn reply_headers(self, reply_headers: Headers) -> Self {
        Self { reply_headers, ..self }
    }

    /// Marks the route as also served on a task's app socket.
    pub(crate) const fn app_socket(self) -> Self {
        Self { app_socket: true, ..self }
    }

    /// Marks the route as accepting tokens that are restricted by a selector. The handler must read and change only
    /// what the caller's `Site` covers.
    pub(crate) const fn site(self) -> Self {
        Self { site: true, ..self }
    }

    /// Marks the write as deduplicated. The handler must include the request id in its proposal.
    pub(crate) const fn dedup(self) -> Self {
        Self { dedup: true, ..self }
    }

    /// Documents the pagination header in the route's response.
    pub(crate) const fn paged(self) -> Self {
        self.reply_headers(&[(
            crate::header::NEXT,
            "The `after` parameter for the next page. Absent on the last page.",
        )])
    }
}

/// A body format, which determines the media type and schema in the OpenAPI document.
pub(crate) trait Format {
    /// The media type and schema of this format, or `None` for an empty body.
    const CONTENT: Content;
}

impl Format for () {
    const CONTENT: Content = None;
}

impl Format for Raw {
    const CONTENT: Content = Some(("application/octet-stream", None));
}

impl Format for Upload {
    const CONTENT: Content = Raw::CONTENT;
}

impl<T: ToSchema> Format for Json<T> {
    const CONTENT: Content = Some(("application/json", Some(named_schema::<T>)));
}

impl<T: ToSchema> Format for Lines<T> {
    const CONTENT: Content = Some(("application/x-ndjson", Some(named_schema::<T>)));
}

impl<T: ToSchema> Format for Events<T> {
    const CONTENT: Content = Some(("text/event-stream", Some(named_schema::<T>)));
}

/// Counts the `{name}` parameters in a path pattern.
pub(crate) const fn count_parameters(path: &str) -> usize {
    let (mut rest, mut count) = (path.as_bytes(), 0);
    while let [first, tail @ ..] = rest {
        count += (*first == b'{') as usize;
        rest = tail;
    }
    count
}
