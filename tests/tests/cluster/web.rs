//! Tests of the web UI: its API under each role, its answers against the command line's, and a real browser.

mod access;
mod answers;
mod browser;
mod recording;
mod test_grid;

use heddle_cli::local::{LocalCluster, LocalConfig, TLS_DIR};
use heddle_tests::{CommandOutput, program, run, three_replicas};
use serde_json::Value;
use std::process::Command;
use tempfile::TempDir;

/// No test connects to this address.
const PUBLIC_URL: &str = "https://heddle.invalid/ui";

/// A cluster with TLS, one replica and one node, in a directory that also holds the users' credentials.
struct Site {
    cluster: LocalCluster,
    url: String,
    dir: TempDir,
}

impl Site {
    async fn start() -> Site {
        let dir = TempDir::new().unwrap();
        let variables = vec![
            ("HEDDLE_AUDIT".to_string(), dir.path().join("audit.log").display().to_string()),
            ("HEDDLE_PUBLIC_URL".to_string(), PUBLIC_URL.to_string()),
        ];
        let config = LocalConfig {
            replicas: 1,
            nodes: 1,
            shards: 1,
            tls: Some(dir.path().join(TLS_DIR)),
            environment: [("coordinator".to_string(), variables)].into(),
            ..three_replicas(dir.path())
        };
        let cluster = LocalCluster::start(config).await.unwrap();
        Site { url: cluster.file().coordinator, cluster, dir }
    }

    /// Returns a `heddle` command that has full access.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(program());
        command.current_dir(self.dir.path()).env("HEDDLE_CLUSTER", ".").args(line.split(' '));
        command
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), b"")
    }

    /// Runs a batch, and returns its summary.
    fn batch(&self, line: &str, code: i32) -> Value {
        serde_json::from_str(self.heddle(&format!("{line} -o json")).expect(code).out.lines().last().unwrap())
            .unwrap()
    }

    fn id(&self, name: &str) -> String {
        text(&self.heddle(&format!("get recording {name} -o json")).expect(0).json()["id"])
    }

    fn token(&self, role: &str) -> String {
        self.heddle(&format!("token --file tls/tokens --role {role} {role}")).expect(0).out.trim().into()
    }

    /// Sends a request such as `GET /api/health` with the certificate in the directory `user`, or with none if `user` is
    /// empty. Returns the status and the body.
    fn request(&self, user: &str, line: &str, headers: &[&str]) -> (u16, String) {
        let (method, path) = line.split_once(' ').unwrap();
        let mut curl = Command::new("curl");
        curl.current_dir(self.dir.path()).args([
            "-sS",
            "--cacert",
            "tls/ca.pem",
            "-w",
            "\n%{http_code}",
            "-X",
            method,
        ]);
        if !user.is_empty() {
            curl.args(["--cert", &format!("{user}/cert.pem"), "--key", &format!("{user}/key.pem")]);
        }
        curl.args(headers.iter().flat_map(|header| ["-H", header])).arg(format!("{}{path}", self.url));
        let output = run(&mut curl, b"").expect(0).out;
        let (body, status) = output.rsplit_once('\n').unwrap();
        (status.parse().unwrap(), body.into())
    }

    /// Returns the lines of JSON with which the API answers a user who has full access.
    fn lines(&self, path: &str) -> Vec<Value> {
        let (status, body) = self.request(TLS_DIR, &format!("GET /api/{path}"), &[]);
        assert_eq!(status, 200, "{path}: {body}");
        body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the only result of a search.
    fn answer(&self, path: &str) -> Value {
        let lines = self.lines(path);
        lines.iter().find_map(|line| line.get("item")).unwrap_or_else(|| panic!("{path}: {lines:?}")).clone()
    }

    fn get(&self, path: &str) -> Value {
        self.lines(path).remove(0)
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).into()
}
