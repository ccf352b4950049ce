//! Runs `plugin.c` with `heddle replay --plugin`.

use super::{MACHINE, ROUNDS, Workspace};
use heddle_node::qemu::install::uploaded::check_namespaces;
use heddle_tests::{Processes, run, skip};

/// Builds `plugin.so` for the installed QEMU, and returns the option that runs it.
fn build_plugin(workspace: &Workspace) -> String {
    std::fs::write(workspace.dir.path().join("plugin.c"), include_str!("plugin.c")).unwrap();
    let is_qemu_7 = workspace.tool("qemu-system-x86_64 --version").contains("version 7.");
    let api_version = if is_qemu_7 { 1 } else { 2 };
    workspace.tool(&format!("cc -shared -fPIC -O1 -DAPI_VERSION={api_version} plugin.c -o plugin.so"));
    format!("--plugin plugin.so,history={:x}", workspace.address_of("history"))
}

/// Records the guest and builds the plugin. Returns `None` if the host cannot isolate a plugin.
fn recorded_guest() -> Option<(Workspace, String)> {
    if let Err(error) = check_namespaces() {
        skip(format!("{error:#}"));
        return None;
    }
    let workspace = Workspace::new();
    workspace.record("guest");
    let option = build_plugin(&workspace);
    Some((workspace, option))
}

#[test]
fn plugin_gets_its_arguments_and_spans_print_in_order() {
    let Some((workspace, option)) = recorded_guest() else { return };
    workspace.index();
    let elements = String::from_iter((0..ROUNDS).map(|index| format!("element {index}\n")));
    let whole = workspace.heddle(&format!("replay guest {option},label=warp --spans 1")).expect(0);
    assert_eq!(whole.out, format!("start warp\n{elements}end\n"));

    let split = workspace.heddle(&format!("replay guest {option},label=weft")).expect(0);
    assert!(split.err.contains("in 4 spans"), "{}", split.err);
    let spans =
        Vec::from_iter(split.out.split_terminator("end\n").map(|span| span.strip_prefix("start weft\n")));
    assert_eq!(spans.len(), 4, "{}", split.out);
    assert_eq!(spans.into_iter().collect::<Option<String>>(), Some(elements), "{}", split.out);
}

#[test]
fn plugin_that_cannot_load_is_reported() {
    let Some((workspace, option)) = recorded_guest() else { return };
    workspace.tool("cc -shared -fPIC -x c /dev/null -o empty.so");
    for (option, message) in [
        ("--plugin missing.so".to_string(), "--plugin missing.so: No such file"),
        ("--plugin plugin.c".to_string(), "not a shared library"),
        ("--plugin empty.so".to_string(), "qemu_plugin_install"),
        (format!("{option},colour=red"), "unknown argument colour=red"),
    ] {
        let refused = workspace.heddle(&format!("replay guest {option}")).expect(2);
        assert!(refused.err.contains(message), "{option}: {}", refused.err);
    }
}

#[test]
fn plugin_that_crashes_is_reported() {
    let Some((workspace, option)) = recorded_guest() else { return };
    let crashed = workspace.heddle(&format!("replay guest {option},crash=on"));
    assert!(crashed.code > 0 && crashed.err.contains("plugin"), "{}: {}", crashed.code, crashed.err);
    // The crash says nothing about the recording.
    workspace.heddle("replay guest").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_allow_emulators_refuses_plugins() {
    let p = Processes::start(1, 10_000).await;
    let workspace = Workspace::new();
    let heddle = |line: String| {
        tokio::task::block_in_place(|| {
            run(p.command().current_dir(&workspace.dir).args(line.split_whitespace()), b"")
        })
    };
    heddle(format!("record qemu --name guest -- {MACHINE}")).expect(0);
    let refused = heddle(format!("replay guest {},label=ran", build_plugin(&workspace)));
    assert!(
        refused.code > 0 && refused.err.contains("--allow-emulators"),
        "{}: {}",
        refused.code,
        refused.err
    );
    assert_eq!(refused.out, "");
    p.cluster.stop().await;
}
