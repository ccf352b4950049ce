//! Checks that the modules of a crate import each other in one direction.

use crate::tree::files_with_extension;
use heddle_tests::root;

/// The top-level modules of each crate, lowest layer first. A module may import itself, modules of earlier layers,
/// and modules that are not listed. A module that is not listed may import only other unlisted modules.
const LAYERS: [(&str, &[&[&str]]); 3] = [
    ("storage/src", &[&["journal"], &["state"], &["raft"], &["repair"], &["service"], &["server"]]),
    (
        "coordinator/src",
        &[&["work"], &["schedule", "findings", "policies", "selection", "timeline"], &["service"]],
    ),
    (
        "node/src",
        &[
            &["delivery"],
            &["builtin", "qemu"],
            &["backend", "container"],
            &["query"],
            &["guest", "archive", "transfer", "recovery", "verify"],
            &["worker"],
        ],
    ),
];

/// Returns the first segment of every `crate::` path in the code, including those in `crate::{a, b::c}`.
fn imported_modules(source: &str) -> Vec<String> {
    let code: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let first_word = |path: &str| -> String {
        path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
    };
    let mut modules = vec![];
    for path in code.join("\n").split("crate::").skip(1) {
        match path.strip_prefix('{') {
            Some(group) => modules.extend(group.split(';').next().unwrap().split(',').map(first_word)),
            None => modules.push(first_word(path)),
        }
    }
    modules
}

#[test]
fn finds_plain_and_grouped_imports() {
    let source = "use crate::a::B;\n// crate::comment\nuse crate::{c, d::E};\nfn f() { crate::g::h() }";
    assert_eq!(imported_modules(source), ["a", "c", "d", "g"]);
}

#[test]
fn modules_import_only_lower_layers() {
    let mut violations = vec![];
    for (dir, layers) in LAYERS {
        let dir = root().join(dir);
        for module in layers.concat() {
            let exists = dir.join(module).is_dir() || dir.join(module).with_extension("rs").is_file();
            assert!(exists, "{} has no module {module}", dir.display());
        }
        let layer_of = |module: &str| layers.iter().position(|layer| layer.contains(&module));
        for path in files_with_extension(&dir, "rs") {
            let top = path.strip_prefix(&dir).unwrap().iter().next().unwrap().to_str().unwrap();
            let module = top.trim_end_matches(".rs");
            if module == "lib" {
                continue;
            }
            for imported in imported_modules(&std::fs::read_to_string(&path).unwrap()) {
                if imported != module
                    && layer_of(&imported).is_some()
                    && layer_of(&imported) >= layer_of(module)
                {
                    violations.push(format!("{} imports {imported}", path.display()));
                }
            }
        }
    }
    assert!(violations.is_empty(), "these imports point upwards or sideways:\n{}", violations.join("\n"));
}
