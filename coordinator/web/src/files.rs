//! Serves the files of the UI, which are embedded in the binary.

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;

/// The path at which `heddle ui` tells the page its `--cluster` option. A coordinator answers `null`.
pub(crate) const PROXY_SETTINGS: &str = "/ui/proxy.json";

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        [$((concat!("/ui/", $name), include_str!(concat!("../ui/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = &files![
    "api.js",
    "app.js",
    "dom.js",
    "format.js",
    "icon.svg",
    "pages/batch.js",
    "pages/batches.js",
    "pages/finding.js",
    "pages/overview.js",
    "pages/recording.js",
    "pages/recordings.js",
    "pages/sign-in.js",
    "results.js",
    "style.css",
    "widgets.js",
];

pub(crate) fn router() -> Router {
    let pages = [("/", include_str!("../ui/index.html")), (PROXY_SETTINGS, "null")];
    FILES.iter().copied().chain(pages).fold(Router::new(), |router, (path, text)| {
        let content_type = match path.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("json") => "application/json",
            _ => "text/html; charset=utf-8",
        };
        router.route(path, get(async move || ([(CONTENT_TYPE, content_type)], text)))
    })
}
