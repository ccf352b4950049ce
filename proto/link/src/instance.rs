//! The instance id, by which standbys and clients check that they have reached the intended process.

use std::sync::LazyLock;
use tonic::codegen::http::{HeaderValue, Response};

/// The response header with the server's instance id.
pub(crate) const INSTANCE_KEY: &str = "heddle-instance";

/// Returns a random number that identifies this process until it exits or restarts.
pub fn instance_id() -> u64 {
    static ID: LazyLock<u64> = LazyLock::new(rand::random);
    *ID
}

/// Adds this process's instance id to a response.
pub(crate) fn with_instance_id<B>(mut response: Response<B>) -> Response<B> {
    static ID: LazyLock<HeaderValue> = LazyLock::new(|| instance_id().into());
    response.headers_mut().insert(INSTANCE_KEY, ID.clone());
    response
}
