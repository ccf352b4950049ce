//! The web UI: the files that a browser loads from `ui/`, and the JSON API that they call.
//!
//! This crate only translates between HTTP and the coordinator's methods. The server's authorization layer has already
//! identified the caller, and required the role `reader` for every path of the API.
#![forbid(unsafe_code)]

mod api;
mod files;
mod guard;
mod proxy;
mod reply;

pub use guard::PublicUrl;
pub use proxy::{local_proxy, standby_routes};

use heddle_coordinator::Coordinator;
use tonic::service::Routes;

/// Adds the web UI to a leading coordinator's routes.
pub fn add_to(routes: Routes, coordinator: &Coordinator, public_url: Option<PublicUrl>) -> Routes {
    let web = guard::protect(files::router().merge(api::router(coordinator.clone())), public_url);
    routes.into_axum_router().merge(web).into()
}
