//! Checks that the modules of a crate import each other in one direction.

use crate::imports::{Import, Imports};
use crate::tree::files;
use heddle_tests::root;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The top-level modules of each crate, lowest layer first. A module may import itself, modules of earlier layers,
/// and modules that are not listed. A module that is not listed may import only other unlisted modules.
const LAYERS: [(&str, &[&[&str]]); 4] = [
    (
        "cli/src",
        &[
            &["args", "exit", "process"],
            &["output"],
            &["local", "terminal"],
            &["cluster"],
            &["catalog"],
            &["work"],
            &["stand_in"],
            &["commands"],
        ],
    ),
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
            &["backend"],
            &["guest", "transfer", "verify"],
            &["archive"],
            &["worker"],
        ],
    ),
];

/// The imports of the only cycle that is allowed. `Bucket::delete` takes a permit that only the module `delete` can
/// construct, so that the compiler rejects any other way to delete from an archive.
const ARCHIVE_CYCLE: [&str; 8] = [
    "bucket > delete",
    "delete > bucket",
    "delete > fence",
    "delete > settings",
    "fence > bucket",
    "fence > delete",
    "fence > settings",
    "settings > bucket",
];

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
        for import in Imports::read(&dir.join("lib.rs")).between_modules() {
            let from = &import.from[0];
            let to = &import.item[0];
            if from != to && layer_of(to).is_some() && layer_of(to) >= layer_of(from) {
                violations.push(format!("{}: {import}", dir.display()));
            }
        }
    }
    assert!(violations.is_empty(), "these imports point upwards or sideways:\n{}", violations.join("\n"));
}

#[test]
fn no_crate_has_an_import_cycle() {
    let is_crate = |path: &PathBuf| {
        ["src/lib.rs", "tap/tap.rs", "plugin/plugin.rs"].iter().any(|end| path.ends_with(end))
    };
    let crates = Vec::from_iter(files(&root()).into_iter().filter(is_crate));
    assert!(crates.len() > 15, "the crates were not found");
    let mut violations = String::new();
    for file in crates {
        for cycle in Imports::read(&file).cycles() {
            if !(file.ends_with("archive/src/lib.rs") && edges(&cycle) == ARCHIVE_CYCLE) {
                violations += &format!("\nin {}:\n", file.display());
                violations.extend(cycle.iter().map(|import| format!("  {import}\n")));
            }
        }
    }
    assert!(violations.is_empty(), "these imports form cycles:{violations}");
}

#[test]
fn finds_cycles_through_every_form_of_import() {
    let cycles = |source: &str| {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("lib.rs");
        std::fs::write(&file, source).unwrap();
        std::fs::write(dir.path().join("a.rs"), "use crate::b::B;").unwrap();
        Vec::from_iter(Imports::read(&file).cycles().iter().map(|cycle| edges(cycle).join(", ")))
    };
    for source in [
        "mod a; mod b { use crate::a::A; }",
        "mod a; mod b { use crate::{c, a::{self, A as Renamed}}; } mod c {}",
        "mod a; mod b { use super::a::*; }",
        "mod a; mod b { fn f() { println!(\"{}\", crate::a::A) } }",
        "mod a; mod b { mod inner { use super::super::a; } }",
        "mod a; mod b { use super::Exported; } pub use a::A as Exported;",
    ] {
        assert_eq!(cycles(source), ["a > b, b > a"], "{source}");
    }
    assert_eq!(cycles("mod a; mod b { use crate::c; } mod c { use crate::a; }"), ["a > b, b > c, c > a"]);
    assert_eq!(
        cycles("mod m { mod x { use super::y; } mod y { use crate::m::x; } }"),
        ["m::x > m::y, m::y > m::x"]
    );
    for source in [
        "mod a; mod b { /* crate::a */ const TEXT: &str = \"crate::a\"; }",
        "mod a; mod b { mod tests { use crate::a; } }",
        "mod a; mod b { use other_crate::a; }",
        "mod b { use inner::I; mod inner { use super::B; } }",
    ] {
        assert!(cycles(source).is_empty(), "{source}");
    }
}

/// Returns the distinct pairs of modules in a cycle, as `importer > imported`, in alphabetical order.
fn edges(cycle: &[Import]) -> Vec<String> {
    let pairs = cycle.iter().filter_map(Import::siblings);
    Vec::from_iter(BTreeSet::from_iter(
        pairs.map(|(from, to)| format!("{} > {}", from.join("::"), to.join("::"))),
    ))
}
