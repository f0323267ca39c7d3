//! Generates the OpenAPI document, and checks that the committed one is up to date. `just generate` rewrites it.

use crate::route::schema::{Schemas, is_null, named_schema};
use crate::route::{self, Spec};
use crate::topics::NDJSON;
use crate::{Access, Problem, header};
use utoipa::openapi::header::HeaderBuilder;
use utoipa::openapi::path::{HttpMethod, Operation, OperationBuilder, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    ArrayBuilder, ComponentsBuilder, Content, InfoBuilder, KnownFormat, Object, ObjectBuilder, OpenApiBuilder, Paths,
    Ref, RefOr, Required, Response, ResponseBuilder, Schema, SchemaFormat, Type,
};

const DESCRIPTION: &str = "Tags show where an operation is served: on a control node (`control`), a task's socket \
    (`app-socket`) or the worker's own socket (`worker-socket`). Unix sockets need no token. A token with a selector \
    may call only operations with the tag `site`. The schema of a stream describes one line, or the data of one \
    event. With the header `Accept: application/json`, lines come as one array. Later releases add fields and enum \
    values.";

/// Builds the OpenAPI document as JSON, and collects its named schemas in `schemas`.
fn build(schemas: &mut Schemas) -> String {
    let mut paths = Paths::new();
    for spec in crate::routes() {
        let method = match spec.method.as_str() {
            "GET" => HttpMethod::Get,
            "PUT" => HttpMethod::Put,
            "PATCH" => HttpMethod::Patch,
            "DELETE" => HttpMethod::Delete,
            _ => HttpMethod::Post,
        };
        paths.add_path_operation(spec.path.replace('*', ""), vec![method], operation(spec, schemas));
    }
    let problem = Content::new(Some(named_schema::<Problem>(schemas)));
    let components = ComponentsBuilder::new()
        .schemas_from_iter(schemas.iter().cloned())
        .response(
            "Problem",
            ResponseBuilder::new().description("An error.").content("application/problem+json", problem),
        )
        .security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    let info = InfoBuilder::new().title("Longshore").version(env!("CARGO_PKG_VERSION")).description(Some(DESCRIPTION));
    let document = OpenApiBuilder::new().info(info).paths(paths).components(Some(components.build())).build();
    // The variants of an untagged enum may overlap, which `oneOf` forbids.
    document.to_pretty_json().expect("all keys are strings").replace(r#""oneOf":"#, r#""anyOf":"#) + "\n"
}

/// Builds the OpenAPI operation of a route.
fn operation(spec: &Spec, schemas: &mut Schemas) -> Operation {
    let doc = spec.doc.trim().replace("\n ", "\n");
    let (summary, description) = doc.split_once('\n').map_or((&*doc, None), |(first, rest)| (first, Some(rest.trim())));
    let name: Vec<_> = spec.name.split("::").skip(1).collect();
    let (server, scope) = match spec.access {
        Access::Public => (Some("control"), None),
        Access::Metrics => (Some("control"), Some("metrics")),
        Access::Read => (Some("control"), Some("read")),
        Access::Operate => (Some("control"), Some("operate")),
        Access::Admin | Access::Forward => (Some("control"), Some("admin")),
        Access::Worker => (Some("worker-socket"), None),
        Access::Task => (None, None),
    };
    let scopes = scope.map(|scope| [scope].into_iter().chain((spec.access == Access::Forward).then_some("forward")));
    let body = spec.body.map(|_| {
        let contents = contents(spec.body, spec.accepts, schemas);
        contents.fold(RequestBodyBuilder::new(), |body, (media, content)| body.content(media, content)).build()
    });
    let tags = [Some(name[0]), server, spec.app_socket.then_some("app-socket"), spec.site.then_some("site")];
    let mut operation = OperationBuilder::new()
        .operation_id(Some(name.join("_").to_lowercase()))
        .tags(Some(tags.into_iter().flatten()))
        .summary(Some(summary))
        .description(description)
        .securities(scopes.map(|scopes| scopes.map(|scope| SecurityRequirement::new("token", [scope]))))
        .parameters(Some(parameters(spec, schemas)))
        .request_body(body)
        .response("default", Ref::from_response_name("Problem"));
    for (status, content) in [(spec.status, spec.response)].into_iter().chain(spec.also_response) {
        operation = operation.response(status.to_string(), response(spec, status, content, schemas));
    }
    operation.build()
}

/// Builds the OpenAPI path, query and header parameters of a route.
fn parameters(spec: &Spec, schemas: &mut Schemas) -> Vec<Parameter> {
    let parameter = |name: &str, location, is_required, schema: RefOr<Schema>| {
        let required = if is_required { Required::True } else { Required::False };
        ParameterBuilder::new().name(name).parameter_in(location).required(required).schema(Some(schema))
    };
    let string_schema = |pattern| ObjectBuilder::new().schema_type(Type::String).pattern::<&str>(pattern).into();
    let header =
        |name, pattern, doc| parameter(name, ParameterIn::Header, false, string_schema(pattern)).description(Some(doc));

    let names = spec.path.split('/').filter(|segment| segment.starts_with('{'));
    let mut parameters: Vec<_> = names
        .map(|name| parameter(name.trim_matches(['{', '*', '}']), ParameterIn::Path, true, string_schema(None)))
        .collect();
    if let RefOr::T(Schema::Object(Object { properties, required, .. })) = (spec.query)(schemas) {
        parameters.extend(properties.into_iter().map(|(name, schema)| {
            parameter(&name, ParameterIn::Query, required.contains(&name), without_null(schema))
        }));
    }
    parameters.extend(spec.headers.iter().map(|(name, doc)| header(name, None, *doc)));
    if spec.takes_request_id() {
        parameters.push(header(
            header::REQUEST_ID,
            Some("^([0-7][0-9A-HJKMNP-TV-Z]{25}|[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12})$"),
            "A random ULID or UUID. A retry with the same id receives the original response.",
        ));
        parameters.push(header(
            header::SINCE,
            Some("^[0-9]+$"),
            "An X-Longshore-Index value received before the first attempt. Send it with the request id.",
        ));
    }
    if !spec.method.is_safe() && matches!(spec.access, Access::Operate | Access::Admin) {
        parameters.push(header(header::CONSENT, None, "The `consent` of each danger to accept, separated by commas."));
    }
    parameters.into_iter().map(ParameterBuilder::build).collect()
}

/// Removes `null` from the schema of a query parameter, because an unset parameter is omitted.
fn without_null(mut schema: RefOr<Schema>) -> RefOr<Schema> {
    use utoipa::openapi::schema::SchemaType;
    match &mut schema {
        RefOr::T(Schema::Object(object)) => {
            if let SchemaType::Array(types) = &object.schema_type {
                object.schema_type = SchemaType::Type(types[0].clone());
            }
        }
        RefOr::T(Schema::OneOf(choice)) => choice.items.retain(|item| !is_null(item)),
        _ => (),
    }
    schema
}

/// Builds the OpenAPI description of a route's successful response.
fn response(spec: &Spec, status: u16, content: route::Content, schemas: &mut Schemas) -> Response {
    let reason = http::StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
    let mut response = ResponseBuilder::new().description(reason.unwrap_or_default());
    for (name, doc) in spec.reply_headers {
        response = response.header(*name, HeaderBuilder::new().description(Some(*doc)).build());
    }
    if let Some((NDJSON, Some(describe))) = content {
        let lines = ArrayBuilder::new().items(describe(schemas));
        response = response.content("application/json", Content::new(Some(lines)));
    }
    let contents = contents(content, spec.media, schemas).filter(|_| !matches!(status, 101 | 204));
    contents.fold(response, |response, (media, content)| response.content(media, content)).build()
}

/// Returns the OpenAPI content entries of a body: its primary media type and an optional alternative.
fn contents(
    content: route::Content,
    extra_media_type: Option<&'static str>,
    schemas: &mut Schemas,
) -> impl Iterator<Item = (&'static str, Content)> {
    let binary = || {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::Binary)))
            .into()
    };
    let primary = content.map(|(media, describe)| {
        (media, Content::new(Some(describe.map_or_else(binary, |describe| describe(schemas)))))
    });
    primary.into_iter().chain(extra_media_type.map(|media| (media, Content::default())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    #[test]
    fn committed_openapi_document_is_up_to_date() {
        let (committed, expected) = (crate::openapi::document(), build(&mut Schemas::new()));
        if std::env::var_os("WRITE_OPENAPI").is_some() {
            return std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), expected).unwrap();
        }
        let difference = committed.lines().zip(expected.lines()).find(|(old, new)| old != new);
        assert!(committed == expected, "run `just generate`. First difference: {difference:?}");
    }

    #[test]
    fn no_two_types_share_a_schema_name() {
        let mut schemas = Schemas::new();
        build(&mut schemas);
        let by_name: BTreeMap<_, _> = schemas.iter().cloned().collect();
        let shared: BTreeSet<_> =
            schemas.iter().filter(|(name, schema)| by_name[name] != *schema).map(|(name, _)| name).collect();
        assert!(shared.is_empty(), "{shared:?}");
    }

    #[test]
    fn no_route_is_declared_twice() {
        let mut seen = BTreeSet::new();
        for spec in crate::routes() {
            assert!(seen.insert((spec.method.as_str(), spec.path)), "{}", spec.name);
        }
    }
}
