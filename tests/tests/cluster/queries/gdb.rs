//! Compares queries with a real gdb, and tests the gdb command that `heddle debug` prints.

use super::{Workspace, hex, icount, line_of};
use heddle_tests::gdb::{Session, icounts, values};
use heddle_tests::{count, is_installed, seed, skip};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

const ARCHITECTURE: &str = "set architecture riscv:rv64";

fn workspace_with_gdb() -> Option<Workspace> {
    if !is_installed("gdb-multiarch") {
        skip("gdb-multiarch is not installed");
        return None;
    }
    Workspace::new()
}

#[test]
fn last_write_agrees_with_a_reverse_watchpoint() {
    let Some(workspace) = workspace_with_gdb() else { return };
    workspace.build("cells", "guest.elf", "");
    workspace.record("guest", "");
    workspace.heddle("index guest --snapshots 3").expect(0);
    assert!(workspace.catalog("guest", "snapshots") >= 2);

    let places = count(12, 50) as usize;
    let mut random = ChaCha8Rng::seed_from_u64(seed());
    let cells: Vec<u32> = (0..places).map(|_| random.random_range(0..256)).collect();
    let mut steps = vec![];
    for (milestone, cell) in cells.iter().enumerate() {
        // Each place is a random distance after a milestone, because gdb steps too slowly to cover the whole run.
        let distance: u32 = random.random_range(1..=60);
        let script = format!(
            "watch milestones[{milestone}];continue;delete;stepi {distance};monitor icount;p/x cells[{cell}];\
             watch cells[{cell}];reverse-continue;delete;monitor icount;p/x $pc"
        );
        steps.extend(script.split(';').map(String::from));
    }
    let session = Session::start(workspace.command(""), "guest", 0, &[]);
    let output = session.gdb_after(&[ARCHITECTURE], &Vec::from_iter(steps.iter().map(String::as_str)));
    drop(session);

    let stops = icounts(&output);
    let printed = values(&output);
    assert_eq!((stops.len(), printed.len()), (2 * places, 2 * places), "{output}");
    for (index, cell) in cells.iter().enumerate() {
        let query = format!("guest writes cells+{}:8 --last --before {}", 8 * cell, stops[2 * index]);
        let hits = workspace.hits(&query);
        let [hit] = &hits[..] else { panic!("{query}: {hits:?}") };
        assert_eq!(
            (icount(hit), hit["value"].as_str().unwrap(), hit["pc"].as_str().unwrap()),
            (stops[2 * index + 1], printed[2 * index], printed[2 * index + 1]),
            "{query}"
        );
    }
}

#[test]
fn printed_command_loads_symbols_and_gdb_sees_csrs() {
    let Some(workspace) = workspace_with_gdb() else { return };
    workspace.build("calls", "guest.elf", "-DHARTS=1");
    workspace.binutils("strip", "guest.elf -o stripped.elf");
    workspace.record("stripped", "--symbols guest.elf --snapshot-every 10M");
    let interrupt = workspace.hits("stripped traps --first").remove(0);
    let handler = format!("{:#x}", workspace.address("on_trap"));
    // The session must get the symbols from the recording.
    std::fs::remove_file(workspace.file("guest.elf")).unwrap();

    let session = Session::start(workspace.command(""), "stripped", 0, &[]);
    let breakpoint = format!("break calls.c:{}", line_of("calls", "tick"));
    let steps = [breakpoint.as_str(), "continue", "p/x ticks", "p/x $mcause", "p/x $mtvec", "p/x $mepc"];
    let output = session.gdb_after(&[ARCHITECTURE], &steps);
    assert!(output.contains("Breakpoint 1, on_trap ()"), "{output}");
    let interrupted = format!("{:#x}", hex(&interrupt["pc"]));
    assert_eq!(values(&output), ["0x0", "0x8000000000000007", handler.as_str(), interrupted.as_str()]);
}
