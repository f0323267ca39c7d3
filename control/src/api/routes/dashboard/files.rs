//! Serves `control/ui` under `/ui/`. The files contain no secrets, so they need no token and other sites may link to
//! them.

use axum::Router;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use flate2::read::GzDecoder;
use sha2::{Digest as _, Sha256};

/// The page that is served at `/ui/`.
const INDEX: &str = "index.html";
/// The path and gzip-compressed content of every file. `app.js` includes all of the dashboard's own modules.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/dashboard_files.rs"));

/// Builds the router that serves the dashboard's static files.
pub(in crate::api) fn router() -> Router {
    let redirect_to_index = || get(async || Redirect::temporary("/ui/"));
    let mut router = Router::new().route("/", redirect_to_index()).route("/ui", redirect_to_index());
    for &(path, compressed) in FILES {
        let (route, policy) = if path == INDEX {
            ("/ui/".to_owned(), content_security_policy(&decompress(compressed)))
        } else {
            (format!("/ui/{path}"), "default-src 'none'".to_owned())
        };
        // The tag is weak, because both encodings share it.
        let tag = format!("W/\"{}\"", BASE64_STANDARD.encode(Sha256::digest(compressed)));
        let headers = [
            (header::CONTENT_TYPE, media_type(path).to_owned()),
            (header::CONTENT_SECURITY_POLICY, policy),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
            (header::REFERRER_POLICY, "no-referrer".to_owned()),
            // Prevents the browser from mixing old and new files after an upgrade.
            (header::CACHE_CONTROL, "no-cache".to_owned()),
            (header::ETAG, tag.clone()),
            (header::VARY, "accept-encoding".to_owned()),
        ];
        let serve =
            move |request: HeaderMap| std::future::ready((headers.clone(), respond(&request, &tag, compressed)));
        router = router.route(&route, get(serve));
    }
    router
}

/// Responds with a file in an encoding that the request accepts, unless the client already has it.
fn respond(request: &HeaderMap, tag: &str, compressed: &'static [u8]) -> Response {
    if lists(request, header::IF_NONE_MATCH, tag) {
        return StatusCode::NOT_MODIFIED.into_response();
    }
    // Browsers list `gzip` without a weight. Any other client gets the plain file, which is always a valid response.
    if lists(request, header::ACCEPT_ENCODING, "gzip") {
        ([(header::CONTENT_ENCODING, "gzip")], compressed).into_response()
    } else {
        decompress(compressed).into_response()
    }
}

/// Whether a header that holds a comma-separated list has this item.
fn lists(request: &HeaderMap, name: HeaderName, item: &str) -> bool {
    let lines = request.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).any(|listed| listed.trim() == item)
}

fn decompress(compressed: &[u8]) -> String {
    std::io::read_to_string(GzDecoder::new(compressed)).expect("the build script has compressed a text file")
}

/// Builds the Content-Security-Policy of the index page. The only inline script is the import map. Trusted Types stop
/// the browser from parsing any string as markup.
fn content_security_policy(index: &str) -> String {
    let import_map = index.split_once("<script type=\"importmap\">").and_then(|(_, rest)| rest.split_once("</script>"));
    let hash = BASE64_STANDARD.encode(Sha256::digest(import_map.expect("the page has an import map").0));
    format!(
        "default-src 'none'; script-src 'self' 'sha256-{hash}'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types 'none'"
    )
}

fn media_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}
