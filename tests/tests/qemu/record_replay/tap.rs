//! Tests that the tap (the library preloaded into QEMU) and Heddle's plugin work in a QEMU that was built elsewhere:
//! with an older or newer glibc, or with `_FORTIFY_SOURCE`.

use heddle_node::qemu::OBSERVER;
use heddle_node::qemu::process::ring::{Ring, TapMode, write_tap};
use heddle_qemu::log::Dialect;
use heddle_tests::{CommandOutput, run};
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

/// Runs `fortified.c` with the tap of a replay, next to the files `log` and `other`. Returns its output, and the offset
/// up to which the tap saw it read the log.
fn read_fortified(file: &str, size: usize, count: usize) -> (CommandOutput, u64) {
    let dir = tempfile::tempdir().unwrap();
    let reader = dir.path().join("reader");
    let mut cc = Command::new("cc");
    cc.args("-O2 -Wall -Werror -U_FORTIFY_SOURCE -D_FORTIFY_SOURCE=2 -x c - -o".split(' ')).arg(&reader);
    run(&mut cc, include_bytes!("fortified.c")).expect(0);
    let imports = symbols(&reader, true);
    assert!(imports.iter().any(|import| import.starts_with("__fread_chk@")), "{imports:?}");

    std::fs::write(dir.path().join("log"), "<abcdefgh>").unwrap();
    std::fs::write(dir.path().join("other"), "[12345678]").unwrap();
    let ring = Ring::create(&dir.path().join("ring"), TapMode::Replay, Dialect::ALL[0]).unwrap();
    let mut command = Command::new(reader);
    command.current_dir(dir.path()).args([file, &size.to_string(), &count.to_string()]);
    command.env("LD_PRELOAD", write_tap(dir.path()).unwrap());
    command.env("HEDDLE_TAP_RING", ring.path()).env("HEDDLE_TAP_LOG", "log");
    (run(&mut command, b""), ring.offset().unwrap())
}

#[test]
fn fortified_read_continues_at_the_offset_of_the_log() {
    for (size, count, expected, expected_offset) in [
        (1, 3, "< 3:abc d", 5),
        (4, 2, "< 2:abcdefgh >", 10),
        (1, 0, "< 0: a", 2),
        // This request fills the buffer exactly, but the log ends within its third item.
        (4, 4, "< 2:abcdefgh EOF", 10),
    ] {
        let (output, offset) = read_fortified("log", size, count);
        assert_eq!(output.expect(0).out, expected);
        assert_eq!(offset, expected_offset, "{expected}");
    }
}

#[test]
fn fortified_read_of_another_file_bypasses_the_tap() {
    let (output, offset) = read_fortified("other", 4, 2);
    assert_eq!(output.expect(0).out, "[ 2:12345678 ]");
    assert_eq!(offset, 0);
}

#[test]
fn fortified_read_still_detects_a_buffer_overflow() {
    // The second product wraps around to 0.
    for (size, count) in [(1, 17), (1 << 63, 2)] {
        let (output, offset) = read_fortified("log", size, count);
        let error = output.expect(-1).err;
        assert!(error.contains("buffer overflow detected"), "{error}");
        assert_eq!(offset, 1);
    }
}
