//! Serves the paths that need no role: the files of the UI, which are embedded in the binary, and the user's identity.

use crate::reply::{self, Reply};
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use axum::{Extension, Router};
use heddle_link::access::{Peer, Role, check};
use heddle_link::caller::Caller;
use heddle_link::web::API;
use serde_json::json;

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
    "code.js",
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
    "pages/tests.js",
    "recording/chart.js",
    "recording/console.js",
    "recording/diff.js",
    "recording/fields.js",
    "recording/flame-graph.js",
    "recording/memory.js",
    "recording/moment.js",
    "recording/place.js",
    "recording/search.js",
    "recording/source.js",
    "recording/style.css",
    "recording/task-list.js",
    "recording/tasks.js",
    "recording/timeline.js",
    "recording/variables.js",
    "results.js",
    "style.css",
    "test-grid.js",
    "widgets.js",
];

pub(crate) fn router() -> Router {
    let pages = [("/", include_str!("../ui/index.html")), (PROXY_SETTINGS, "null")];
    FILES.iter().copied().chain(pages).fold(
        Router::new().route("/ui/session.json", get(session)),
        |router, (path, text)| {
            let content_type = match path.rsplit('.').next() {
                Some("js") => "text/javascript; charset=utf-8",
                Some("css") => "text/css; charset=utf-8",
                Some("svg") => "image/svg+xml",
                Some("json") => "application/json",
                _ => "text/html; charset=utf-8",
            };
            router.route(path, get(async move || ([(CONTENT_TYPE, content_type)], text)))
        },
    )
}

/// Describes the user, or answers `null` if the page must ask for a token.
async fn session(Extension(peer): Extension<Peer>, Extension(caller): Extension<Caller>) -> Reply {
    if peer == Peer::Nobody {
        return reply::json(());
    }
    check(&peer, API)?;
    reply::json(json!({
        "name": caller.name(),
        "scope": caller.only(),
        "is_replayer": caller.has(Role::Replayer),
        "is_recorder": caller.has(Role::Recorder),
        "is_operator": caller.has(Role::Operator),
    }))
}
