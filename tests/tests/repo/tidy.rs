//! Checks the dependencies between crates, the source files, and the generated files in the repository.

use crate::tree::{files_with_extension, read};
use heddle_tests::{Child, child, is_installed, root, skip};
use prost::Message;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};

/// The packages that each crate must not depend on, directly or indirectly.
const FORBIDDEN: [(&str, &[&str]); 9] = [
    ("heddle-inspect", &["sled", "raft", "heddle-store", "heddle-qemu", "heddle-replay-engine"]),
    ("heddle-proto", &["sled", "raft", "rustix"]),
    ("heddle-qemu", &["sled", "raft", "rustix", "heddle-replay-engine"]),
    ("heddle-replay-engine", &["sled", "raft", "rustix", "heddle-qemu"]),
    ("heddle-store", &["sled", "raft", "protobuf"]),
    ("heddle-coordinator", &["sled", "raft", "protobuf", "heddle-replay-engine"]),
    ("heddle-coordinator-client", &["sled", "raft", "protobuf", "clap", "heddle-coordinator"]),
    ("heddle-node", &["sled", "raft", "protobuf"]),
    ("heddle-cli", &["heddle-bench"]),
];

/// The dependency graph of the workspace, without development and build dependencies.
struct Dependencies {
    direct: BTreeMap<String, BTreeSet<String>>,
    members: BTreeSet<String>,
}

impl Dependencies {
    fn read() -> Dependencies {
        let mut cargo = Command::new(env!("CARGO"));
        cargo
            .args(["metadata", "--format-version", "1", "--offline", "--filter-platform"])
            .arg(format!("{}-unknown-linux-gnu", std::env::consts::ARCH))
            .current_dir(root());
        let output = child::output(&mut cargo, Stdio::null());
        let metadata: Value = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
        let text = |value: &Value| value.as_str().unwrap().to_string();
        let packages = metadata["packages"].as_array().unwrap().iter();
        let names: BTreeMap<String, String> =
            packages.map(|package| (text(&package["id"]), text(&package["name"]))).collect();
        let is_normal = |kind: &Value| kind["kind"].is_null();
        let nodes = metadata["resolve"]["nodes"].as_array().unwrap().iter();
        let named = nodes.map(|node| {
            let below = node["deps"].as_array().unwrap().iter();
            let below = below.filter(|dep| dep["dep_kinds"].as_array().unwrap().iter().any(is_normal));
            (names[&text(&node["id"])].clone(), below.map(|dep| names[&text(&dep["pkg"])].clone()).collect())
        });
        let members = metadata["workspace_members"].as_array().unwrap().iter();
        Dependencies {
            direct: named.collect(),
            members: members.map(|id| names[&text(id)].clone()).collect(),
        }
    }

    fn transitive(&self, name: &str) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        let mut next = vec![name.to_string()];
        while let Some(name) = next.pop() {
            let new = self.direct[&name].iter().filter(|below| !all.contains(*below)).cloned();
            let new: Vec<String> = new.collect();
            all.extend(new.iter().cloned());
            next.extend(new);
        }
        all
    }

    /// Returns the diagram for the architecture page. Each line names a crate and its dependencies. The
    /// crates that depend on the fewest other crates come first.
    fn diagram(&self) -> String {
        let ours = |name: &str| -> Vec<&str> {
            let named = self.direct[name].iter().filter(|below| self.members.contains(*below));
            named.map(|name| name.trim_start_matches("heddle-")).collect()
        };
        let height = |name: &String| self.transitive(name).intersection(&self.members).count();
        let mut members: Vec<&String> = self.members.iter().collect();
        members.sort_by_key(|name| (height(name), name.to_string()));
        let line = |name: &&String| {
            let short = name.trim_start_matches("heddle-");
            let below = ours(name).join(" ");
            if below.is_empty() { format!("{short}\n") } else { format!("{short:<14} > {below}\n") }
        };
        members.iter().map(line).collect()
    }
}

/// A new dependency between crates changes the design, so the architecture page must change with it.
#[test]
fn crate_dependencies_match_the_architecture_page() {
    let dependencies = Dependencies::read();
    let page = read("docs/architecture.md");
    let diagram = dependencies.diagram();
    assert!(page.contains(&diagram), "docs/architecture.md must contain this diagram:\n{diagram}");
    for (name, forbidden) in FORBIDDEN {
        let below = dependencies.transitive(name);
        assert!(below.len() > 3, "{name} has suspiciously few dependencies");
        for package in forbidden {
            assert!(!below.contains(*package), "{name} must not depend on {package}");
        }
    }
}

#[test]
fn source_files_are_documented_short_and_finished() {
    let files = files_with_extension(&root(), "rs");
    assert!(files.len() > 50, "the sources were not found");
    let unfinished = ["todo", "unimplemented", "dbg"].map(|word| format!("{word}!("));
    for path in files {
        let text = std::fs::read_to_string(&path).unwrap();
        let name = path.strip_prefix(root()).unwrap().display().to_string();
        assert!(text.starts_with("//!"), "{name} does not begin with a //! line");
        let lines = text.lines().count();
        assert!(lines <= 620, "{name} has {lines} lines; split it");
        for word in &unfinished {
            assert!(!text.contains(word), "{name} contains {word}");
        }
    }
}

/// With `HEDDLE_UPDATE=1`, this test updates the generated files instead of failing.
#[test]
fn generated_grpc_code_is_current() {
    let source = root().join("proto/proto");
    let checked_in = root().join("proto/generated");
    let fresh = tempfile::tempdir().unwrap();
    let files = ["store", "raft", "coordinator", "node"].map(|name| format!("heddle/v1/{name}.proto"));
    let descriptors = protox::compile(files, [&source]).unwrap();
    std::fs::write(fresh.path().join("heddle.fds"), descriptors.encode_to_vec()).unwrap();
    tonic_prost_build::configure().bytes(".").out_dir(fresh.path()).compile_fds(descriptors).unwrap();
    for (new, old) in [("heddle.fds", "heddle.fds"), ("heddle.v1.rs", "heddle.v1.inc")] {
        let new = fresh.path().join(new);
        let old = checked_in.join(old);
        if std::env::var_os("HEDDLE_UPDATE").is_some() {
            std::fs::copy(&new, &old).unwrap();
        }
        let is_same = std::fs::read(new).unwrap() == std::fs::read(&old).unwrap();
        assert!(is_same, "{} is out of date; run HEDDLE_UPDATE=1 ./test grpc_code", old.display());
    }
}

#[test]
fn bundled_guests_are_reproducible() {
    if !is_installed("riscv64-unknown-elf-gcc") {
        return skip("riscv64-unknown-elf-gcc is not installed");
    }
    let dir = tempfile::tempdir().unwrap();
    let guest = root().join("replay-engine/guest");
    let scripts = [
        ("build", dir.path().join("loom.elf")),
        ("build-tick", dir.path().into()),
        ("build-bench", dir.path().join("bench.bin")),
    ];
    for (script, out) in scripts {
        assert!(Child::spawn(Command::new(guest.join(script)).arg(out)).wait().success());
    }
    for name in ["loom.elf", "tick.elf", "tick-riscv.elf", "tick-arm64.elf", "tick-arm.elf", "bench.bin"] {
        let same = std::fs::read(dir.path().join(name)).unwrap() == std::fs::read(guest.join(name)).unwrap();
        assert!(same, "guest/{name} differs from the output of its build script");
    }
}
