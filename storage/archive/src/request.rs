//! A request to an object store that fails: whether it is made again, and what is said of it.

use object_store::Error;
use object_store::client::{HttpError, HttpErrorKind};
use std::fmt;
use std::time::{Duration, Instant};

/// How often a request is made, and the first pause between two.
const TRIES: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);
/// A service that refuses for so long is given up.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// Why a request has failed. It names no cause beside its text: each of the client's errors repeats those below it.
#[derive(Debug)]
pub(crate) struct Failed(pub Error);

impl fmt::Display for Failed {
    fn fmt(&self, to: &mut fmt::Formatter) -> fmt::Result {
        let mut said = self.0.to_string();
        for cause in anyhow::Chain::new(&self.0).map(ToString::to_string) {
            if !said.contains(&cause) {
                said = format!("{said}: {cause}");
            }
        }
        to.write_str(&said)
    }
}

impl std::error::Error for Failed {}

/// Whether an error says that there is no such object.
pub(crate) fn is_missing(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Failed(Error::NotFound { .. })))
}

/// Whether the service was reached, and ended the connection before its answer was read.
pub(crate) fn is_broken_off(error: &Error) -> bool {
    kind(error).is_some_and(|kind| !matches!(kind, HttpErrorKind::Connect | HttpErrorKind::Timeout))
}

fn kind(error: &Error) -> Option<HttpErrorKind> {
    anyhow::Chain::new(error).find_map(|cause| cause.downcast_ref().map(HttpError::kind))
}

/// Does it again after errors that may pass. The client does so, too, but not once an answer has begun.
pub(crate) async fn again<T, R>(mut request: impl FnMut() -> R) -> Result<T, Failed>
where
    R: Future<Output = Result<T, Error>>,
{
    let (mut pause, began) = (PAUSE, Instant::now());
    for _ in 1..TRIES {
        match request().await {
            Err(error @ Error::Generic { .. })
                if began.elapsed() < PATIENCE || kind(&error) == Some(HttpErrorKind::Timeout) =>
            {
                tokio::time::sleep(pause).await
            }
            done => return done.map_err(Failed),
        }
        pause *= 2;
    }
    request().await.map_err(Failed)
}
