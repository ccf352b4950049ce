//! Builds the OTLP exporters. Their connections use Heddle's own rustls setup, because tonic's TLS features
//! would conflict with the connector in [`crate::channel`].
//!
//! The exporters retry a failed export a few times and then drop its data, so an outage cannot stop a component.

use super::monitor::{Monitor, Monitored};
use super::settings::{Endpoint, Protocol, Settings};
use crate::error::chain;
use crate::external_tls::{self, ConfigError};
use crate::io::Io;
use hyper_util::rt::TokioIo;
use opentelemetry_otlp::{
    Compression, ExporterBuildError, MetricExporter, OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, SpanExporter,
    WithExportConfig, WithHttpConfig, WithTonicConfig,
};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Uri};
use tower::util::MapErrLayer;
use tower::{BoxError, service_fn};

/// The reason why an exporter cannot be built.
#[derive(Debug, thiserror::Error)]
pub(super) enum BuildError {
    #[error(transparent)]
    Tls(#[from] ConfigError),
    #[error("{}", chain(.0))]
    Http(#[from] reqwest::Error),
    #[error(transparent)]
    Exporter(#[from] ExporterBuildError),
}

pub(super) fn spans(
    settings: &Settings,
    monitor: &Arc<Monitor>,
) -> Result<Monitored<SpanExporter>, BuildError> {
    let exporter = match settings.protocol {
        Protocol::Grpc => grpc(SpanExporter::builder().with_tonic(), settings, monitor)?.build(),
        Protocol::Http => http(SpanExporter::builder().with_http(), settings, monitor)?.build(),
    };
    Ok(Monitored { exporter: exporter?, monitor: monitor.clone() })
}

pub(super) fn metrics(
    settings: &Settings,
    monitor: &Arc<Monitor>,
) -> Result<Monitored<MetricExporter>, BuildError> {
    let exporter = match settings.protocol {
        Protocol::Grpc => grpc(MetricExporter::builder().with_tonic(), settings, monitor)?.build(),
        Protocol::Http => http(MetricExporter::builder().with_http(), settings, monitor)?.build(),
    };
    Ok(Monitored { exporter: exporter?, monitor: monitor.clone() })
}

fn grpc<B: WithExportConfig + WithTonicConfig>(
    builder: B,
    settings: &Settings,
    monitor: &Arc<Monitor>,
) -> Result<B, BuildError> {
    let builder = builder
        .with_timeout(timeout(settings))
        .with_channel(channel(settings, monitor.clone())?)
        .with_metadata(MetadataMap::from_headers(settings.headers.clone()));
    Ok(if settings.uses_gzip { builder.with_compression(Compression::Gzip) } else { builder })
}

fn http<B: WithExportConfig + WithHttpConfig>(
    builder: B,
    settings: &Settings,
    monitor: &Arc<Monitor>,
) -> Result<B, BuildError> {
    let monitor = monitor.clone();
    let client = reqwest::blocking::Client::builder()
        .tls_backend_preconfigured(tls(settings, b"http/1.1")?.unwrap_or_else(external_tls::unused_config))
        .default_headers(settings.headers.clone())
        // A redirect would send the headers, which often hold an API key, to another server.
        .redirect(reqwest::redirect::Policy::none())
        .timeout(timeout(settings))
        // The exporter reports only "network error", so report the cause here.
        .connector_layer(MapErrLayer::new(move |error: BoxError| {
            monitor.failed(&chain(&*error));
            error
        }));
    // A blocking client must not be built on a thread of the async runtime.
    let client = std::thread::spawn(|| client.build()).join().expect("building a client does not panic")?;
    let url = match &settings.endpoint {
        Endpoint::Url(uri) => uri.to_string(),
        Endpoint::Unix(_) => unreachable!("only gRPC accepts a Unix socket"),
    };
    let builder = builder
        .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
        .with_endpoint(url)
        .with_timeout(timeout(settings))
        .with_http_client(client);
    Ok(if settings.uses_gzip { builder.with_compression(Compression::Gzip) } else { builder })
}

fn timeout(settings: &Settings) -> Duration {
    settings.timeout.unwrap_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT)
}

/// Returns the TLS configuration for an `https` endpoint, and `None` for any other.
fn tls(settings: &Settings, alpn: &[u8]) -> Result<Option<ClientConfig>, ConfigError> {
    if !settings.endpoint.is_secure() {
        return Ok(None);
    }
    let identity =
        settings.identity.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
    let mut config = external_tls::client_config(settings.ca_file.as_deref(), identity)?;
    config.alpn_protocols = vec![alpn.to_vec()];
    Ok(Some(config))
}

/// Returns a lazily connected gRPC channel to the collector.
fn channel(settings: &Settings, monitor: Arc<Monitor>) -> Result<Channel, ConfigError> {
    let tls = tls(settings, b"h2")?.map(|config| TlsConnector::from(Arc::new(config)));
    let endpoint = settings.endpoint.clone();
    let uri = match &endpoint {
        Endpoint::Url(uri) => uri.clone(),
        Endpoint::Unix(_) => Uri::from_static("http://localhost"),
    };
    let connector = service_fn(move |_: Uri| {
        let endpoint = endpoint.clone();
        let tls = tls.clone();
        let monitor = monitor.clone();
        async move {
            connect(endpoint, tls).await.map(TokioIo::new).inspect_err(|error| monitor.failed(&chain(error)))
        }
    });
    let builder = Channel::builder(uri).connect_timeout(timeout(settings)).timeout(timeout(settings));
    Ok(builder.connect_with_connector_lazy(connector))
}

async fn connect(endpoint: Endpoint, tls: Option<TlsConnector>) -> io::Result<Io> {
    let uri = match endpoint {
        Endpoint::Url(uri) => uri,
        Endpoint::Unix(path) => return UnixStream::connect(path).await.map(Io::Unix),
    };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let stream = Io::tcp(TcpStream::connect((host, port)).await?);
    let Some(tls) = tls else { return Ok(stream) };
    let name = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
    let stream = tls.connect(name, stream).await?;
    Ok(Io::Tls { stream: Box::new(stream.into()), preface_left: 0, monitor: None })
}
