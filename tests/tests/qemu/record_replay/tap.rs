//! Tests that the tap (the library preloaded into QEMU) and Heddle's plugin work in a QEMU that was built elsewhere:
//! with an older or newer glibc, with other variants of its functions, or without exported symbols.

use heddle_node::qemu::OBSERVER;
use heddle_node::qemu::process::ring::{Ring, TapMode, write_tap};
use heddle_qemu::log::{Dialect, HEADER_BYTES};
use heddle_tests::{CommandOutput, run};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const FORTIFIED: &str = "-O2 -U_FORTIFY_SOURCE -D_FORTIFY_SOURCE=2";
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

#[test]
fn tap_replaces_each_variant_that_glibc_has() {
    let dir = tempfile::tempdir().unwrap();
    let replaced = symbols(&write_tap(dir.path()).unwrap(), false);
    let glibc = glibc_symbols();
    assert!(replaced.iter().any(|name| name == "fread") && glibc.contains_key("__fread_chk"));
    for name in &replaced {
        let variants = [
            name.trim_end_matches("64").to_string(),
            format!("{name}64"),
            format!("{name}_unlocked"),
            format!("__{name}_chk"),
            format!("__{name}_2"),
        ];
        for variant in variants.iter().filter(|variant| glibc.contains_key(*variant)) {
            assert!(replaced.contains(variant), "the tap replaces {name}, but not {variant}");
        }
    }
}

/// A C program in a directory of its own, whose file `log` the tap takes for QEMU's log.
struct Program {
    dir: TempDir,
    path: PathBuf,
}

impl Program {
    fn compile(source: &[u8], flags: &str) -> Program {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program");
        let mut cc = Command::new("cc");
        cc.args("-Wall -Werror -x c - -o".split(' ')).arg(&path).args(flags.split(' '));
        run(&mut cc, source).expect(0);
        Program { dir, path }
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn run(&self, mode: TapMode, arguments: &[&str]) -> (CommandOutput, Ring) {
        let path = self.dir.path().join("ring");
        let _ = std::fs::remove_file(&path);
        let ring = Ring::create(&path, mode, Dialect::ALL[0]).unwrap();
        let mut command = Command::new(&self.path);
        command.current_dir(&self.dir).args(arguments).env("LD_PRELOAD", write_tap(self.dir.path()).unwrap());
        command.env("HEDDLE_TAP_RING", ring.path()).env("HEDDLE_TAP_LOG", "log");
        (run(&mut command, b""), ring)
    }
}

#[test]
fn each_variant_of_the_stream_functions_reaches_the_log() {
    for flags in ["-O0", FORTIFIED, &format!("{FORTIFIED} -D_FILE_OFFSET_BITS=64")] {
        let program = Program::compile(include_bytes!("variants.c"), flags);
        let (output, mut ring) = program.run(TapMode::Record, &["write", "log"]);
        assert_eq!(output.expect(0).out, "21", "{flags}");
        assert_eq!(ring.read(HEADER_BYTES).unwrap(), b"abcdefghi", "{flags}");

        let (output, _) = program.run(TapMode::Record, &["write", "other"]);
        assert_eq!(output.expect(0).out, "21", "{flags}");
        std::fs::copy(program.dir.path().join("other"), program.dir.path().join("log")).unwrap();
        for (file, offset) in [("log", 21), ("other", 0)] {
            let (output, ring) = program.run(TapMode::Replay, &["read", file]);
            assert_eq!(output.expect(0).out, "abcdefghi 21 0100", "{flags}: {file}");
            assert_eq!(ring.offset().unwrap(), offset, "{flags}: {file}");
        }
    }
}

#[test]
fn tap_reports_an_unknown_function_on_the_log() {
    let program = Program::compile(include_bytes!("variants.c"), FORTIFIED);
    program.write("log", "line");
    for (mode, function) in [(TapMode::Record, "fputs"), (TapMode::Replay, "fgets")] {
        let (output, ring) = program.run(mode, &[function, "log"]);
        assert_eq!(output.expect(1).out, "", "{function}");
        assert!(ring.ensure_not_bypassed().is_err(), "{function}");
        let (output, ring) = program.run(mode, &[function, "other"]);
        output.expect(0);
        ring.ensure_not_bypassed().unwrap();
    }
}

#[test]
fn tap_finds_only_the_global_symbols_of_a_symbol_table() {
    const GLOBALS: &str = "variable function thread_variable thread_variable ";
    for (flags, expected) in [("-fPIE -pie", GLOBALS), ("-no-pie", GLOBALS), ("-s", "")] {
        let program = Program::compile(include_bytes!("symbols.c"), &format!("{flags} -pthread -ldl"));
        assert_eq!(program.run(TapMode::Replay, &[]).0.expect(0).out, expected, "{flags}");
    }
}

/// Runs `fortified.c` with the tap of a replay, next to the files `log` and `other`. Returns its output, and the offset
/// up to which the tap saw it read the log.
fn read_fortified(file: &str, size: usize, count: usize) -> (CommandOutput, u64) {
    let program = Program::compile(include_bytes!("fortified.c"), FORTIFIED);
    let imports = symbols(&program.path, true);
    assert!(imports.iter().any(|import| import.starts_with("__fread_chk@")), "{imports:?}");
    program.write("log", "<abcdefgh>");
    program.write("other", "[12345678]");
    let (output, ring) = program.run(TapMode::Replay, &[file, &size.to_string(), &count.to_string()]);
    (output, ring.offset().unwrap())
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
