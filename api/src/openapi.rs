//! The OpenAPI document, derived from the routes and their types.

#[cfg(test)]
mod generate;

routes! {
    /// Returns the OpenAPI document.
    DOCUMENT: GET "/v1/openapi.json", Read, ((), ()) -> Raw, site(), media("application/json"), app_socket();
}

/// Returns the OpenAPI document as JSON.
pub fn document() -> &'static str {
    include_str!("../openapi.json")
}
