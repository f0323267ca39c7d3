//! The schemas of a route's types, for the test that generates the OpenAPI document.

pub(super) use utoipa::ToSchema;
use utoipa::openapi::{Array, Ref, RefOr, Schema};

/// The named schemas of an OpenAPI document.
pub(crate) type Schemas = Vec<(String, RefOr<Schema>)>;
/// Returns a type's schema, and registers the schemas that it refers to.
pub(crate) type SchemaFn = fn(&mut Schemas) -> RefOr<Schema>;

/// Returns a type's full schema, and registers the schemas that it refers to.
pub(super) fn inline_schema<T: ToSchema>(schemas: &mut Schemas) -> RefOr<Schema> {
    T::schemas(schemas);
    T::schema()
}

/// Registers a type's schema under its name, and returns a reference to it.
pub(crate) fn named_schema<T: ToSchema>(schemas: &mut Schemas) -> RefOr<Schema> {
    let schema = inline_schema::<T>(schemas);
    register(std::any::type_name::<T>(), schema, schemas)
}

/// Registers a schema under its type's name and returns a reference to it. For a `Vec` or an `Option`, the item type is
/// registered.
fn register(type_name: &str, schema: RefOr<Schema>, schemas: &mut Schemas) -> RefOr<Schema> {
    use utoipa::openapi::schema::ArrayItems::RefOrSchema;
    if let RefOr::T(Schema::Array(Array { items: RefOrSchema(item), .. })) = schema {
        return Array::new(register(type_name, *item, schemas)).into();
    }
    if let RefOr::T(Schema::OneOf(choice)) = &schema
        && let [null, item] = &choice.items[..]
        && is_null(null)
    {
        return register(type_name, item.clone(), schemas);
    }
    let name = type_name.trim_end_matches('>').rsplit(':').next().unwrap_or_default();
    schemas.push((name.to_owned(), schema));
    Ref::from_schema_name(name).into()
}

/// Whether the schema is that of JSON `null`.
pub(crate) fn is_null(schema: &RefOr<Schema>) -> bool {
    matches!(schema, RefOr::T(Schema::Object(object)) if object.schema_type == utoipa::openapi::Type::Null.into())
}
