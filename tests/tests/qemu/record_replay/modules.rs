//! Tests that a stored QEMU includes its loadable modules, even if each host that uploads it has only some of
//! them, and that a candidate runs its own modules and libraries.

use super::{Files, X86};
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::uploaded::{check_namespaces, ensure_stored, pack};
use heddle_proto::{Manifest, v1};
use heddle_tests::qemu_copy::{self, Bug, write_program};
use heddle_tests::{Embedded, packaged, program, qemu_path, qemu_prefix, run, skip, three_replicas};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory of Debian's modules, relative to the installation prefix.
const MODULES: &str = "lib/x86_64-linux-gnu/qemu";

const TCG: &str = "accel-tcg-x86_64.so";
const VIRTIO_GPU: [&str; 3] = [TCG, "hw-display-virtio-gpu.so", "hw-display-virtio-gpu-pci.so"];
/// Unlike virtio-gpu, qxl needs other modules, and libraries that QEMU itself is not linked to.
const QXL: [&str; 4] = [TCG, "hw-display-qxl.so", "ui-spice-core.so", "ui-opengl.so"];

/// Makes `modules` the only modules of the QEMU below `prefix`.
fn install(prefix: &Path, modules: &[&str]) {
    let dir = prefix.join(MODULES);
    if dir.exists() {
        std::fs::remove_dir_all(&dir).unwrap();
    }
    std::fs::create_dir_all(&dir).unwrap();
    for module in modules {
        std::fs::copy(Path::new(&qemu_prefix()).join(MODULES).join(module), dir.join(module)).unwrap();
    }
}

/// Copies the installed QEMU into `prefix` with an accelerator that crashes at the first interrupt, or with a harmless change.
fn twin(prefix: &Path, is_broken: bool) -> PathBuf {
    let bug = match is_broken {
        true => Bug::Crashes("tcg_handle_interrupt"),
        false => Bug::Renames(".gnu_debuglink", ".gnu_debuglinc"),
    };
    qemu_copy::with_bug_in_module(qemu_path("x86_64"), prefix, TCG, bug)
}

#[test]
fn name_of_a_candidate_covers_its_modules_and_libraries() {
    let dir = tempfile::tempdir().unwrap();
    let prefix = dir.path().join("qemu");
    let binary = twin(&prefix, false);
    let build = QemuBuild::probe(&binary).unwrap().name;
    let name = |program: &Path| {
        let probed = QemuBuild::probe(program).unwrap();
        assert_eq!(probed.name, build);
        probed.into_candidate().map(|candidate| candidate.name)
    };
    let wrapper = |setting: &str| {
        let path = dir.path().join("wrapper");
        write_program(&path, format!("#!/bin/sh\n{setting} exec {} \"$@\"\n", binary.display()).as_bytes());
        path
    };
    let original = name(&binary).unwrap();
    let mut seen = BTreeSet::from([original.clone()]);

    // Only the contents of a library count, and not its directory.
    let library = dir.path().join("libpixman-1.so.0");
    let bytes = std::fs::read(packaged("/usr/lib/x86_64-linux-gnu/libpixman-1.so.0")).unwrap();
    std::fs::write(&library, &bytes).unwrap();
    let with_library = wrapper(&format!("LD_LIBRARY_PATH={}:$LD_LIBRARY_PATH", dir.path().display()));
    assert_eq!(name(&with_library).unwrap(), original);
    std::fs::write(&library, [bytes, vec![0]].concat()).unwrap();
    assert!(seen.insert(name(&with_library).unwrap()), "a library was changed in place");

    std::fs::copy(Path::new(&qemu_prefix()).join(MODULES).join(TCG), dir.path().join(TCG)).unwrap();
    let with_module = wrapper(&format!("QEMU_MODULE_DIR={}", dir.path().display()));
    assert!(seen.insert(name(&with_module).unwrap()), "one module comes from another directory");

    std::fs::copy(dir.path().join(TCG), prefix.join(MODULES).join(TCG)).unwrap();
    assert_ne!(name(&binary).unwrap(), original, "a module was changed in place");
}

#[test]
fn candidate_with_a_rebuilt_module_diverges_from_the_original() {
    let embedded = Embedded::default();
    let files = Files::new();
    let prefix = PathBuf::from(files.path("qemu"));
    let heddle = |line: &str| {
        let mut command = embedded.command_with_qemu(&prefix.join("bin").join(X86));
        run(command.env("XDG_CACHE_HOME", files.path("cache")).args(line.split(' ')), b"")
    };
    let qemu = twin(&prefix, false).display().to_string();
    heddle(&format!("record qemu --name g -- {qemu} {}", files.tick()[1..].join(" "))).expect(0);
    twin(&prefix, true);
    // The candidate is first on the PATH. If it were also the baseline, the verdict would be `unreplayable`.
    let report = heddle(&format!("replay g --against {qemu} -o json")).expect(3).json();
    assert_eq!(report["verdict"], "diverged");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_qemu_uses_modules_that_were_stored_later() {
    let installed = Path::new(&qemu_prefix()).join(MODULES);
    if let Some(module) = VIRTIO_GPU.iter().chain(&QXL).find(|module| !installed.join(module).exists()) {
        return skip(format_args!("QEMU's module {module} is not installed"));
    }
    if let Err(error) = check_namespaces() {
        return skip(format_args!("{error:#}"));
    }
    let dir = tempfile::tempdir().unwrap();
    let files = Files::new();
    let prefix = dir.path().join("qemu");
    let data = dir.path().join("cluster");
    let binary = prefix.join("bin").join(X86);
    std::fs::create_dir_all(prefix.join("bin")).unwrap();
    // A child process writes the copy, so that no process forked by another test holds it open for writing.
    run(Command::new("cp").arg(qemu_path("x86_64")).arg(&binary), b"").expect(0);

    // The node has a different QEMU installed, so it has to fetch the recording's QEMU from the store.
    let config = LocalConfig {
        replicas: 1,
        nodes: 1,
        qemu: vec![super::RISCV.into()],
        emulators: Some("team=display".into()),
        ..three_replicas(&data)
    };
    let cluster = LocalCluster::start(config).await.unwrap();
    let store = Cluster::in_dir(&data).unwrap().store;
    let heddle =
        |arguments: &[&str]| run(Command::new(program()).arg("--cluster").arg(&data).args(arguments), b"");
    // The tap must also register the debug console inside the stored QEMU's namespaces.
    let console = format!(
        "-chardev file,id=d,path={}/debug -device isa-debugcon,chardev=d,iobase=0x402",
        dir.path().display()
    );
    let line = format!(
        "record qemu --name gpu -- {} -device virtio-gpu-pci -device qxl {console}",
        files.tick().join(" ")
    );
    heddle(&line.split(' ').collect::<Vec<_>>()).expect(0);

    install(&prefix, &VIRTIO_GPU);
    let builds = [QemuBuild::probe(&binary).unwrap()];
    let keep = async || ensure_stored(&store, &builds, &builds[0].name).await.unwrap();
    let first = keep().await;
    let set = [("team".to_string(), "display".to_string())].into();
    store
        .label(v1::LabelRequest { recording: first[0].to_vec().into(), set, ..Default::default() })
        .await
        .unwrap();
    let refused = heddle(&["replay", "gpu"]);
    assert!(refused.code != 0 && refused.err.contains("'qxl' is not a valid device"), "{}", refused.err);

    // Store a second copy of QEMU, with more modules, after the node has unpacked the first. The second copy
    // inherits the first copy's label, so the node's selector matches it too.
    install(&prefix, &QXL);
    let both = keep().await;
    assert_eq!((both.len(), both[0]), (2, first[0]));
    assert_eq!(heddle(&["replay", "gpu", "-o", "json"]).expect(0).json()["verdict"], "match");

    // Storing QEMU from a host that has no additional modules creates no new copy.
    install(&prefix, &[TCG]);
    assert_eq!(keep().await, both);
    assert_eq!(store.list().await.unwrap().len(), 3);

    // An upload adds its labels to an already stored QEMU only if their contents are identical. The first
    // iteration therefore stores a new copy, and the second adds its label to that copy.
    for key in ["first", "second"] {
        pack(&binary).unwrap().store(&store, [(key.into(), "yes".into())].into()).await.unwrap();
        let rows = store.list().await.unwrap();
        let manifests = rows.iter().map(|row| Manifest::decode(&row.manifest).unwrap());
        let labelled: Vec<_> = manifests.filter(|copy| copy.labels.contains_key(key)).collect();
        assert_eq!((rows.len(), labelled.len()), (4, 1));
        assert!(!both.contains(&labelled[0].id));
    }

    // Neither the stored build nor an earlier candidate at the same path runs in the place of a candidate.
    for (is_broken, code) in [(false, 0), (true, 3)] {
        let candidate = twin(&prefix, is_broken).display().to_string();
        heddle(&["replay", "gpu", "--against", &candidate, "--label", "team=display"]).expect(code);
    }
    cluster.stop().await;
}
