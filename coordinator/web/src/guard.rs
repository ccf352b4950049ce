//! Keeps other web sites from using the UI through a user's browser.
//!
//! A site can send requests to any address, and can point its own DNS name at any address to read the replies. So a
//! request must name a host that belongs to this server, and must not come from a page of another origin.

use axum::Router;
use axum::extract::Request;
use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use heddle_link::tls::Credentials;
use heddle_link::web::API;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// The headers of every response. The policy forbids inline code, other origins, frames, and parsing text as HTML.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The URL at which users open the UI.
#[derive(Clone, Debug)]
pub struct PublicUrl {
    authority: Authority,
    /// The URL of the first page, which ends with a slash.
    base: String,
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.base)
    }
}

impl FromStr for PublicUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PublicUrl, Self::Err> {
        let parse = |uri: Uri| {
            let scheme = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
            let is_one_host = |authority: &Authority| {
                !authority.host().is_empty() && !authority.as_str().contains(['@', ','])
            };
            let authority = uri.authority().cloned().filter(is_one_host)?;
            let base = format!("{scheme}://{authority}{}/", uri.path().trim_end_matches('/'));
            Some(PublicUrl { authority, base })
        };
        text.parse().ok().and_then(parse).ok_or("expected a URL such as https://heddle.example.org")
    }
}

/// Adds the checks and the security headers to every route of `router`.
pub(crate) fn protect(router: Router, public_url: Option<PublicUrl>) -> Router {
    router.route_layer(from_fn(move |request: Request, next: Next| {
        let names = Credentials::ours().map(Credentials::dns_names).unwrap_or_default();
        let checked = check(&request, public_url.as_ref(), &names);
        async move {
            let mut response = match checked {
                Ok(()) => next.run(request).await,
                Err(reason) => (StatusCode::FORBIDDEN, format!("{reason}\n")).into_response(),
            };
            for (name, value) in HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            response
        }
    }))
}

/// Returns the reason to refuse a request, if there is one. `names` are those in the server's certificate.
fn check<B>(
    request: &axum::http::Request<B>,
    public_url: Option<&PublicUrl>,
    names: &[String],
) -> Result<(), &'static str> {
    let header = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let host =
        header(HOST.as_str()).map_or_else(|| request.uri().authority().cloned(), |host| host.parse().ok());
    let public = public_url.map(|url| &url.authority);
    let is_ours = |host: &Authority| {
        let name = host.host().to_ascii_lowercase();
        let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        name == "localhost"
            || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || public.is_some_and(|public| public.host().eq_ignore_ascii_case(&name))
            || names.iter().any(|own| *own == name || Some(own) == wildcard.as_ref())
    };
    let Some(host) = host.filter(is_ours) else {
        return Err(
            "this server does not know the host name in your request; open it by its IP address or a name in its \
                    certificate, or start the coordinator with --public-url",
        );
    };
    // A reverse proxy may end TLS, and may replace the host, so the scheme is ignored and the public URL counts too.
    let is_own_origin = |origin: &str| {
        let own = [Some(&host), public].into_iter().flatten();
        origin.parse::<PublicUrl>().is_ok_and(|origin| {
            own.map(without_default_port).any(|own| own == without_default_port(&origin.authority))
        })
    };
    // A browser sends no `Origin` for an image or a link. Only links to the page itself may come from elsewhere.
    let is_from_elsewhere =
        header("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none");
    if !header(ORIGIN.as_str()).is_none_or(is_own_origin)
        || (is_from_elsewhere && request.uri().path().starts_with(API))
    {
        return Err(
            "this request comes from a page of another site; if a reverse proxy serves the UI, start the \
                    coordinator with --public-url",
        );
    }
    Ok(())
}

fn without_default_port(authority: &Authority) -> (String, Option<u16>) {
    (authority.host().to_ascii_lowercase(), authority.port_u16().filter(|port| ![80, 443].contains(port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_only_own_hosts_and_origins() {
        let public_url = "https://Heddle.example.org:443/prefix/".parse().unwrap();
        for (path, headers, is_admitted) in [
            ("/", "host=127.0.0.1:7400", true),
            ("/", "host=[::1]:7400", true),
            ("/", "host=LOCALHOST", true),
            ("/", "host=heddle.example.org:8443", true),
            ("/", "host=a.pods.example.org", true),
            ("/", "host=a.b.pods.example.org", false),
            ("/", "host=localhost.other.example", false),
            ("/", "host=127.0.0.1.other.example", false),
            ("/", "", false),
            ("https://other.example/", "", false),
            ("/", "host=localhost sec-fetch-site=cross-site", true),
            ("/api/x", "host=localhost sec-fetch-site=cross-site", false),
            ("/api/x", "host=localhost:1 sec-fetch-site=same-site", false),
            ("/api/x", "host=localhost:1 origin=http://localhost:1 sec-fetch-site=same-origin", true),
            ("/api/x", "host=localhost:1 origin=http://localhost:2", false),
            ("/api/x", "host=localhost:1 origin=null", false),
            ("/api/x", "host=10.0.0.1:1 origin=https://heddle.example.org", true),
            ("/api/x", "host=10.0.0.1:1 origin=https://b.pods.example.org", false),
        ] {
            let pairs = headers.split_whitespace().filter_map(|pair| pair.split_once('='));
            let request =
                pairs.fold(Request::get(path), |request, (name, value)| request.header(name, value));
            let checked =
                check(&request.body(()).unwrap(), Some(&public_url), &["*.pods.example.org".into()]);
            assert_eq!(checked.is_ok(), is_admitted, "{path} {headers}");
        }
    }

    #[test]
    fn public_url_needs_a_scheme_and_one_host() {
        for text in ["heddle.example.org", "ftp://a", "https://", "https://user@a", "http://a,b", ""] {
            assert!(text.parse::<PublicUrl>().is_err(), "{text}");
        }
    }
}
