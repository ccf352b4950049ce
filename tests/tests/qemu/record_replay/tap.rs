//! Tests that the tap (the library preloaded into QEMU) and Heddle's plugin load into a QEMU whose glibc is older or
//! newer than that of the build host.

use heddle_node::qemu::OBSERVER;
use heddle_node::qemu::process::ring::write_tap;
use heddle_tests::run;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// The oldest glibc version that the libraries support.
const GLIBC_FLOOR: [u32; 2] = [2, 17];

fn readelf(option: &str, file: &Path) -> String {
    run(Command::new("readelf").env("LC_ALL", "C").args(["--wide", option]).arg(file), b"").expect(0).out
}

/// Returns the dynamic symbols that a library imports or defines, as `name` or `name@version`.
fn symbols(library: &Path, imported: bool) -> Vec<String> {
    let table = readelf("--dyn-syms", library);
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row.len() >= 8 && row[0] != "Num:" && (row[6] == "UND") == imported)
        .map(|row| row[7].to_string())
        .collect()
}

/// Returns the glibc version that introduced each symbol of this host's C library.
fn glibc_symbols() -> BTreeMap<String, Vec<u32>> {
    let mut introduced = BTreeMap::<String, Vec<u32>>::new();
    for library in ["libc.so.6", "libdl.so.2"] {
        let path = run(Command::new("cc").arg(format!("-print-file-name={library}")), b"").expect(0).out;
        for symbol in symbols(Path::new(path.trim()), false) {
            let Some((name, version)) = symbol.split_once("@GLIBC_") else { continue };
            let Ok(version) = version.split('.').map(str::parse).collect::<Result<Vec<u32>, _>>() else {
                continue;
            };
            let oldest =
                introduced.entry(name.trim_end_matches('@').into()).or_insert_with(|| version.clone());
            *oldest = version.min(oldest.clone());
        }
    }
    introduced
}

#[test]
fn tap_needs_nothing_newer_than_the_glibc_floor() {
    let dir = tempfile::tempdir().unwrap();
    check_glibc_floor(&write_tap(dir.path()).unwrap(), |_| false);
}

#[test]
fn plugin_needs_nothing_newer_than_the_glibc_floor() {
    let dir = tempfile::tempdir().unwrap();
    let plugin = dir.path().join("plugin.so");
    std::fs::write(&plugin, OBSERVER).unwrap();
    check_glibc_floor(&plugin, |import| import.starts_with("qemu_plugin_"));
}

/// Checks the dependencies of a library, and those of its imports that QEMU does not provide.
fn check_glibc_floor(library: &Path, is_from_qemu: fn(&str) -> bool) {
    let imports = symbols(library, true);
    let introduced = glibc_symbols();
    assert!(imports.iter().any(|import| import == "dlsym"), "{imports:?}");
    for import in imports.iter().filter(|import| !is_from_qemu(import)) {
        assert!(
            !import.contains('@'),
            "the library is bound to a symbol version of the build host: {import}"
        );
        let version = introduced.get(import).unwrap_or_else(|| panic!("{import} is not a symbol of glibc"));
        assert!(version[..2] <= GLIBC_FLOOR[..], "{import} needs glibc {version:?}");
    }

    // The library must not need others, because a stored QEMU includes only the libraries that QEMU
    // itself needs.
    let dynamic = readelf("--dynamic", library);
    let libraries = |tag: &str| -> Vec<&str> {
        let entries = dynamic.lines().filter(|line| line.contains(tag));
        entries.filter_map(|line| line.split_once('[')?.1.strip_suffix(']')).collect()
    };
    assert_eq!(libraries("(NEEDED)"), ["libc.so.6"]);
    assert_eq!(libraries("(AUXILIARY)"), ["libdl.so.2"]);
    // Packed relocations need glibc 2.36.
    assert!(!dynamic.contains("(VERNEED)") && !dynamic.contains("(RELR)"), "{dynamic}");
}
