//! Builds the two libraries that Heddle loads into QEMU, the tap and the plugin. Both are embedded in the `heddle`
//! program, and the rules for the tap apply to both.
//!
//! The tap is loaded into QEMU, and an archived QEMU runs with the glibc that was archived with it. The tap must
//! therefore not depend on the build host's glibc: it has to load with glibc 2.17 and every later version.
//! `tests/tests/qemu/record_replay/tap.rs` checks its imports.

// Cargo.toml explains this dependency.
use regex_automata as _;
use std::env::{var, var_os};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The name and the sources of each crate that the plugin links. Each may depend on the earlier ones.
const PLUGIN_CRATES: [(&str, &str); 2] =
    [("stacks", "../proto/stacks/src"), ("observe", "../replay-engine/observe/src")];

fn main() {
    // Cargo watches a directory recursively, including files that are added later.
    for sources in ["tap", "plugin", "src/qemu/process/ring"] {
        println!("cargo:rerun-if-changed={sources}");
    }
    let out = PathBuf::from(var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let cc = var("RUSTC_LINKER").unwrap_or_else(|_| "cc".into());

    // Link against an empty library that has libc's soname. The tap then still depends on libc, but its
    // imports have no symbol versions. Linking against the real libc would bind each import to the newest
    // symbol version on this host.
    let libc = out.join("libc-stub.so");
    run(Command::new(&cc)
        .args(["-shared", "-nostdlib", "-Wl,-soname,libc.so.6", "-x", "c", "/dev/null", "-o"])
        .arg(&libc));

    let shared = [
        "-nostartfiles".into(),
        "-Wl,--no-as-needed".into(),
        libc.display().to_string(),
        // Before glibc 2.34, `dlsym` is in libdl, so the tap must load libdl. A QEMU that was archived with a
        // later glibc has no libdl, so the dependency must be optional. Declaring libdl as an auxiliary
        // library achieves this, because the loader skips such a library if it is missing.
        "-Wl,--auxiliary=libdl.so.2".into(),
    ];
    let mut crates = vec![format!("-Ldependency={}", out.display())];
    for (name, sources) in PLUGIN_CRATES {
        println!("cargo:rerun-if-changed={sources}");
        let library = out.join(format!("libheddle_{name}.rlib"));
        run(rustc(name, "rlib").args(&crates).args([&format!("{sources}/lib.rs"), "-o"]).arg(&library));
        crates.push(format!("--extern=heddle_{name}={}", library.display()));
    }
    for (name, c_file, crates) in [("tap", "thread_state", &[][..]), ("plugin", "return_address", &crates)] {
        let object = out.join(format!("{c_file}.o"));
        run(Command::new(&cc).args(["-c", "-O2", "-fPIC", &format!("{name}/{c_file}.c"), "-o"]).arg(&object));
        build(name, &cc, crates, &[&[object.display().to_string()], &shared[..]].concat(), &out);
    }
}

/// Builds `NAME/NAME.rs` as `libheddle_NAME.so`.
fn build(name: &str, cc: &str, crates: &[String], link_arguments: &[String], out: &Path) {
    run(rustc(name, "cdylib")
        // The precompiled `core` crate refers to the unwinder. LTO removes those references.
        .args(["-Clto", "-Cstrip=symbols", &format!("-Clinker={cc}")])
        .args(crates)
        .args(link_arguments.iter().map(|argument| format!("-Clink-arg={argument}")))
        .args([&format!("{name}/{name}.rs"), "-o"])
        .arg(out.join(format!("libheddle_{name}.so"))));
}

/// Returns the start of the command that compiles the crate `heddle_NAME`.
fn rustc(name: &str, crate_type: &str) -> Command {
    let mut command = Command::new(var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    command
        .args(["--crate-type", crate_type, "--crate-name", &format!("heddle_{name}"), "--edition", "2024"])
        .args(["--target", &var("TARGET").expect("cargo sets TARGET")])
        .args(["-Copt-level=3", "-Cpanic=abort"]);
    command
}

fn run(command: &mut Command) {
    let status = command.status().unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    assert!(status.success(), "{command:?} failed");
}
