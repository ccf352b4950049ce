//! Runs a stand-in for a server outside the cluster, such as a telemetry collector or a token issuer.

use axum::Router;
use heddle_link::tls::crypto_provider;
use heddle_tests::{Child, program, run};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use tokio_stream::wrappers::TcpListenerStream;

/// Creates the credentials directory `dir/name` for 127.0.0.1, with a CA of its own in `dir/name-ca`.
pub fn credentials(dir: &Path, name: &str) -> PathBuf {
    let mut command = Command::new(program());
    command.current_dir(dir).args(["certificate", "--role", "part", "--host", "127.0.0.1"]);
    run(command.args(["--ca-dir", &format!("{name}-ca"), name]), b"").expect(0);
    dir.join(name)
}

/// Serves HTTP/1 and HTTP/2 without TLS, and returns the URL.
pub async fn serve(router: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().accept_http1(true).add_routes(router.into());
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    url
}

/// Starts a TLS proxy in front of the server at the URL `plain`, and returns the proxy's URL.
pub async fn add_tls(plain: &str, credentials: &Path, requires_client_certificate: bool) -> String {
    let certificate = |name| CertificateDer::from_pem_file(credentials.join(name)).unwrap();
    let provider = Arc::new(crypto_provider());
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.pem")).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let clients = if requires_client_certificate { clients } else { clients.allow_unauthenticated() };
    let key = PrivateKeyDer::from_pem_file(credentials.join("key.pem")).unwrap();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients.build().unwrap())
        .with_single_cert(vec![certificate("cert.pem")], key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let backend = plain.trim_start_matches("http://").to_string();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            let backend = backend.clone();
            tokio::spawn(async move {
                let mut client = acceptor.accept(stream).await?;
                tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(backend).await?).await
            });
        }
    });
    url
}

/// A store of one replica, as the component that talks to the server. Dropping it kills the process.
pub struct Replica {
    pub url: String,
    log: PathBuf,
    _child: Child,
}

impl Replica {
    /// Starts the replica with `command`, which has no subcommand yet. `scheme` says whether it has credentials.
    pub fn start(command: &mut Command, dir: &Path, scheme: &str) -> Replica {
        let address = format!("127.0.0.1:{}", heddle_tests::stores::free_port());
        let url = format!("{scheme}://{address}");
        let log = dir.join("replica.log");
        command.args(["serve", "storage", "--id", "1", "--listen", &address, "--peer", &format!("1={url}")]);
        command.arg("--dir").arg(dir.join("replica")).env_remove("RUST_LOG");
        Replica { url, _child: Child::spawn(command.stderr(std::fs::File::create(&log).unwrap())), log }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }
}
