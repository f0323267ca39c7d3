//! The OpenAPI document.

routes! {
    /// Returns the OpenAPI document.
    DOCUMENT: GET "/v1/openapi.json", Read, ((), ()) -> Raw, media("application/json"), app_socket();
}
