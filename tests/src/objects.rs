//! Starts local object stores for archive tests. `tests/object-stores` installs them. They listen only on
//! loopback.

use crate::google::Google;
use crate::http::FaultProxy;
use crate::{Child, CommandOutput, run, until};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// Azurite's well-known default account key, in hexadecimal.
const AZURE_KEY: &str = "11bcbcbdd334db134e72a165a94c093cb96612d9420d7275394cc54f9d2e49167a205b2e16ad94544ac2cf823ab6afca\
                         d526453d33adaff2811c17a4b2818c1b";
/// The ports of the services, and the name of the bucket.
const S3_PORT: u16 = 18333;
const AZURE_PORT: u16 = 10000;
const BUCKET: &str = "heddle";

/// An object store for an archive. Dropping it stops the service.
pub struct ObjectStore {
    /// The URL to use for an archive.
    pub url: String,
    /// The environment variables that clients need, such as the endpoint and credentials.
    pub environment: Vec<(String, String)>,
    /// The server. It is declared before `dir`, so that it is killed before its files are deleted.
    server: Option<Server>,
    /// The directory with the service's files.
    pub dir: TempDir,
}

fn installed(path: &str) -> Option<PathBuf> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target").join(path);
    path.exists().then_some(path)
}

fn variables(all: &[(&str, &str)]) -> Vec<(String, String)> {
    all.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// Runs `curl` and returns the HTTP status code.
fn request(arguments: &[&str]) -> String {
    let mut command = Command::new("curl");
    command.args(["-s", "-o", "/dev/null", "-w", "%{http_code}"]).args(arguments);
    run(&mut command, b"").out
}

struct Server {
    command: Command,
    process: Child,
}

impl Server {
    fn start(mut command: Command, dir: &TempDir) -> Server {
        let log = File::create(dir.path().join("log")).unwrap();
        let process = Child::spawn(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log));
        Server { command, process }
    }
}

impl ObjectStore {
    /// Creates an object store that is a local directory.
    pub fn directory() -> ObjectStore {
        let dir = TempDir::new().unwrap();
        let url = format!("file:{}", dir.path().join("archive").display());
        ObjectStore { url, environment: vec![], dir, server: None }
    }

    /// Starts SeaweedFS as an S3 service. Returns `None` if it is not installed.
    ///
    /// SeaweedFS listens on fixed ports, so every test that calls this must be in the test group `seaweedfs` of
    /// `.config/nextest.toml`.
    pub async fn s3() -> Option<ObjectStore> {
        let program = installed("seaweedfs/bin/weed")?;
        let dir = TempDir::new().unwrap();
        let keys = dir.path().join("s3.json");
        let access = r#"{"accessKey": "test", "secretKey": "testtest"}"#;
        let config = format!(
            r#"{{"identities": [{{"name": "t", "credentials": [{access}], "actions": ["Admin"]}}]}}"#
        );
        fs::write(&keys, config).unwrap();
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        let mut command = Command::new(program);
        command
            .arg("mini")
            .arg(format!("-dir={}", data.display()))
            .arg(format!("-s3.config={}", keys.display()))
            .arg(format!("-s3.port={S3_PORT}"))
            .args(["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-webdav=false"])
            .args(["-admin.ui=false", "-s3.port.iceberg=0"])
            .current_dir(dir.path());
        let server = Some(Server::start(command, &dir));
        let endpoint = format!("http://127.0.0.1:{S3_PORT}");
        let bucket = format!("{endpoint}/{BUCKET}");
        let create = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "test:testtest", "-X", "PUT", &bucket];
        let environment = variables(&[
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "testtest"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ENDPOINT", &endpoint),
            ("AWS_ALLOW_HTTP", "true"),
        ]);
        // Create the value first, so that a timeout stops the process.
        let store = ObjectStore { url: format!("s3://{BUCKET}/team/archive"), environment, dir, server };
        until("SeaweedFS to make a bucket", async || (request(&create) == "200").then_some(())).await;
        Some(store)
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.server.as_mut().unwrap().process.kill();
    }

    /// Starts the server again after [`ObjectStore::kill`].
    pub fn restart(&mut self) {
        self.server = self.server.take().map(|server| Server::start(server.command, &self.dir));
    }

    /// Like [`ObjectStore::s3`], but clients connect through a fault-injecting proxy.
    pub async fn s3_with_proxy(seed: u64) -> Option<(ObjectStore, FaultProxy)> {
        let mut objects = ObjectStore::s3().await?;
        let proxy = FaultProxy::start(&format!("127.0.0.1:{S3_PORT}"), seed);
        for (name, value) in &mut objects.environment {
            if name == "AWS_ENDPOINT" {
                *value = format!("http://{}", proxy.address);
            }
        }
        Some((objects, proxy))
    }

    /// Starts a mock of Google Cloud Storage, and also returns the handle that controls it.
    pub fn google() -> (ObjectStore, Google) {
        let dir = TempDir::new().unwrap();
        let google = Google::start();
        let account = format!(
            r#"{{"gcs_base_url": "http://{}", "disable_oauth": true, "client_email": "", "private_key": "", "private_key_id": ""}}"#,
            google.address
        );
        let file = dir.path().join("account.json");
        fs::write(&file, account).unwrap();
        let environment =
            variables(&[("GOOGLE_SERVICE_ACCOUNT", file.to_str().unwrap()), ("GOOGLE_ALLOW_HTTP", "true")]);
        (ObjectStore { url: format!("gs://{BUCKET}/archive"), environment, dir, server: None }, google)
    }

    /// Starts Azurite as an Azure Blob service. Returns `None` if it is not installed.
    pub async fn azure() -> Option<ObjectStore> {
        let program = installed("azurite/node_modules/.bin/azurite-blob")?;
        let dir = TempDir::new().unwrap();
        let mut command = Command::new(program);
        command
            .args(["--blobHost", "127.0.0.1", "--blobPort", &AZURE_PORT.to_string(), "--silent"])
            .args(["--disableTelemetry", "--skipApiVersionCheck", "--location"])
            .arg(dir.path());
        let server = Some(Server::start(command, &dir));
        until("Azurite to make a container", async || (make_container() == "201").then_some(())).await;
        let environment = variables(&[("AZURE_STORAGE_USE_EMULATOR", "true"), ("AZURE_ALLOW_HTTP", "true")]);
        Some(ObjectStore { url: format!("az://{BUCKET}/archive"), environment, dir, server })
    }

    /// Runs `heddle` with the service's credentials.
    pub fn heddle(&self, cluster: &Path, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new(crate::program());
        command.arg("--cluster").arg(cluster).args(arguments).envs(self.environment.iter().cloned());
        run(&mut command, b"")
    }
}

/// Sends Azurite a signed request to create the container, and returns the HTTP status code.
fn make_container() -> String {
    const ACCOUNT: &str = "devstoreaccount1";
    let mut date = Command::new("date");
    let date = run(date.args(["-u", "+%a, %d %b %Y %H:%M:%S GMT"]).env("LC_ALL", "C"), b"").out;
    let date = date.trim();
    let version = "2020-04-08";
    let signed = format!(
        "PUT\n\n\n\n\n\n\n\n\n\n\n\nx-ms-date:{date}\nx-ms-version:{version}\n\
         /{ACCOUNT}/{ACCOUNT}/{BUCKET}\nrestype:container"
    );
    let mut openssl = Command::new("sh");
    let key = AZURE_KEY.replace(char::is_whitespace, "");
    openssl
        .arg("-c")
        .arg(format!("openssl dgst -sha256 -mac HMAC -macopt hexkey:{key} -binary | openssl base64 -A"));
    let signature = run(&mut openssl, signed.as_bytes()).out;
    request(&[
        "-X",
        "PUT",
        "-H",
        &format!("x-ms-date: {date}"),
        "-H",
        &format!("x-ms-version: {version}"),
        "-H",
        &format!("Authorization: SharedKey {ACCOUNT}:{}", signature.trim()),
        "-H",
        "Content-Length: 0",
        &format!("http://127.0.0.1:{AZURE_PORT}/{ACCOUNT}/{BUCKET}?restype=container"),
    ])
}
