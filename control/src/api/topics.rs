//! `/v1/topics`.

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
}
