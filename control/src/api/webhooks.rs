//! `/v1/webhooks`.

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
}
