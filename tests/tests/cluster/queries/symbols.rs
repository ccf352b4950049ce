//! Tests the ways to give symbols to a recording of a stripped guest.

use super::{RECORD, Workspace, place, place_of, values};
use heddle_tests::child;
use std::process::Stdio;

/// Creates a workspace with `guest.elf` and its stripped copy, `stripped.elf`.
fn with_stripped_guest() -> Option<Workspace> {
    let workspace = Workspace::new()?;
    workspace.build("accesses", "guest.elf", "-DSTEPS=100");
    workspace.binutils("strip", "guest.elf -o stripped.elf");
    Some(workspace)
}

/// Asserts that a query finds a variable and a source line. `recording` may include options.
fn assert_has_symbols(workspace: &Workspace, recording: &str) {
    let hits = workspace.hits(&format!("{recording} writes level --last"));
    assert_eq!((values(&hits), place_of(&hits[0])), (vec![4], place("set_level", "accesses", "write")));
}

fn assert_lacks_symbols(workspace: &Workspace, recording: &str) {
    workspace.assert_fails(&format!("query {recording} writes level"), 2, "the recording has no symbols");
}

#[test]
fn every_way_to_record_attaches_symbols() {
    let Some(workspace) = with_stripped_guest() else { return };
    for (name, options, recordings) in [
        ("local", "", "local"),
        ("remote", "--on-cluster", "remote"),
        ("series", "--repeat 2 --keep all", "series-1 series-2"),
        ("batch", "--repeat 2 --keep all --on-cluster", "batch-1 batch-2"),
    ] {
        workspace
            .heddle(&format!("{RECORD} --kernel stripped.elf --symbols guest.elf --name {name} {options}"))
            .expect(0);
        for recording in recordings.split(' ') {
            assert_has_symbols(&workspace, recording);
        }
    }
}

#[test]
fn symbols_can_be_attached_and_detached_later() {
    let Some(workspace) = with_stripped_guest() else { return };
    workspace.record("stripped", "");
    assert_lacks_symbols(&workspace, "stripped");
    // The second command replaces the file of the first.
    for _ in 0..2 {
        let files = workspace.json("symbols stripped --add guest.elf");
        assert!(files.as_array().unwrap().len() == 1 && files[0]["file"] == "guest.elf", "{files}");
        assert_eq!(files[0]["bytes"], std::fs::metadata(workspace.file("guest.elf")).unwrap().len());
    }
    std::fs::remove_file(workspace.file("guest.elf")).unwrap();
    assert_has_symbols(&workspace, "stripped");
    workspace.heddle("symbols stripped --clear").expect(0);
    assert_lacks_symbols(&workspace, "stripped");
}

#[test]
fn symbols_option_applies_to_one_command() {
    let Some(workspace) = with_stripped_guest() else { return };
    workspace.record("stripped", "");
    assert_has_symbols(&workspace, "stripped --symbols guest.elf");
    assert_eq!(workspace.json("state stripped --at halfway --symbols guest.elf")["function"], "halfway");
    assert_eq!(workspace.json("profile stripped --symbols guest.elf")["functions"][0]["function"], "work");
    assert_lacks_symbols(&workspace, "stripped");
    let output = workspace.heddle("profile stripped").expect(0);
    assert!(output.err.contains("has no symbols for its code"), "{}", output.err);
}

#[test]
fn symbols_survive_export_and_import() {
    let Some(workspace) = with_stripped_guest() else { return };
    workspace.record("stripped", "--symbols guest.elf");
    let elsewhere = Workspace::new().unwrap();
    let exported = child::output(&mut workspace.command("export stripped"), Stdio::null());
    assert!(exported.status.success(), "{}", String::from_utf8_lossy(&exported.stderr));
    std::fs::write(elsewhere.file("stripped.heddle"), exported.stdout).unwrap();
    elsewhere.heddle("import stripped.heddle").expect(0);
    assert_has_symbols(&elsewhere, "stripped");
}

#[test]
fn rejects_invalid_symbol_files() {
    let Some(workspace) = with_stripped_guest() else { return };
    workspace.record("stripped", "");
    let mut elf = std::fs::read(workspace.file("guest.elf")).unwrap();
    std::fs::write(workspace.file("truncated"), &elf[..elf.len() / 2]).unwrap();
    // Move the section headers past the end of the file.
    elf[0x28..0x30].fill(0x7f);
    std::fs::write(workspace.file("corrupt"), elf).unwrap();
    std::fs::write(workspace.file("text"), "80000000 T _start\n").unwrap();
    std::fs::File::create(workspace.file("huge")).unwrap().set_len(3 << 30).unwrap();
    workspace.build("accesses", "object", "-DSTEPS=100 -c");
    for (file, reason) in [
        ("truncated", "it is truncated or corrupt"),
        ("corrupt", "it is truncated or corrupt"),
        ("text", "it is not an ELF file"),
        ("huge", "it has 3221225472 bytes, but the limit is 2 GiB"),
        ("object", "it is an object file"),
        ("stripped.elf", "it has no symbols"),
        ("absent", "No such file"),
        (".", "it is not a regular file"),
    ] {
        let message = format!("cannot read symbols from {file}: {reason}");
        let record = format!("{RECORD} --kernel stripped.elf --symbols");
        for command in [record.as_str(), "symbols stripped --add", "query stripped traps --symbols"] {
            workspace.assert_fails(&format!("{command} {file}"), 2, &message);
        }
    }
    for options in ["--on-cluster", "--repeat 2", "--repeat 2 --on-cluster"] {
        let line = format!("{RECORD} --kernel stripped.elf --symbols text {options}");
        workspace.assert_fails(&line, 2, "it is not an ELF file");
    }
    assert_eq!(workspace.heddle("get recordings -o name").expect(0).out, "stripped\n");
    assert_eq!(workspace.json("symbols stripped"), serde_json::json!([]));
}

#[test]
fn notes_a_symbol_file_of_another_build() {
    let Some(workspace) = with_stripped_guest() else { return };
    workspace.build("accesses", "other.elf", "-DSTEPS=101");
    workspace.binutils("objcopy", "-O binary guest.elf guest.bin");
    workspace.record("stripped", "");
    workspace.heddle(&format!("{RECORD} --bios guest.bin --name raw")).expect(0);
    for recording in ["stripped", "raw"] {
        for (file, is_stale) in [("guest.elf", false), ("other.elf", true)] {
            let printed = workspace.heddle(&format!("profile {recording} --symbols {file}")).expect(0).err;
            assert_eq!(
                printed.contains("has other code than the recorded"),
                is_stale,
                "{recording}, {file}: {printed}"
            );
        }
    }
    workspace.build("accesses", "moved.elf", "-DSTEPS=100 -Wl,-Ttext=0x80000040");
    let printed = workspace.heddle("profile stripped --symbols moved.elf").expect(0).err;
    assert!(printed.contains("has other code than the recorded"), "{printed}");
}

#[test]
fn suggests_the_name_behind_a_typo() {
    let Some(workspace) = with_stripped_guest() else { return };
    workspace.record("guest", "");
    workspace.assert_fails("query guest writes levle", 2, "similar names: level");
    workspace.assert_fails("state guest --at set_lvel", 2, "similar names: set_level");
    workspace.assert_fails("query guest calls SET_LEVEL", 2, "similar names: set_level");
    workspace.assert_fails("query guest calls level", 2, "a variable has that name");
    workspace.assert_fails(
        "query guest calls set_level --after 900000000",
        4,
        "the recording ends at icount",
    );
}
