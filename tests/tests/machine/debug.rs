//! Tests `heddle debug` with a real gdb, `heddle state`, and partial replays on the built-in machine.

use heddle_replay_engine::Build;
use heddle_tests::Processes;
use heddle_tests::gdb::{Session, icounts, values};
use serde_json::{Value, json};

const NAME: &str = "guest";
/// The number of instructions in the reset vector, which runs before the guest's first instruction.
const RESET_VECTOR: u64 = 6;
/// An arbitrary icount in the first rounds of the bundled guest, after its initialization.
const AT: u64 = 30_000_123;

/// Starts a cluster and records the bundled guest.
async fn recorded() -> Processes {
    let p = Processes::start(1, 10_000).await;
    p.heddle(&["record", "builtin", "--name", NAME, "--snapshot-every", "20000000"]).await.expect(0);
    p
}

fn debug(p: &Processes, at: u64, more: &[&str]) -> Session {
    Session::start(p.command(), NAME, at, more)
}

async fn state(p: &Processes, at: u64, more: &[&str]) -> Value {
    let at = at.to_string();
    p.heddle(&[&["state", NAME, "--at", &at, "-o", "json"], more].concat()).await.expect(0).json()
}

/// Returns the value of a register in the output of `heddle state`.
fn register<'a>(state: &'a Value, group: &str, name: &str) -> &'a str {
    let registers = state[group].as_array().unwrap();
    let found = registers.iter().find(|register| register["name"] == name);
    found.unwrap_or_else(|| panic!("no {name} in {state}"))["value"].as_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn gdb_steps_forwards_and_backwards() {
    let p = recorded().await;
    let session = debug(&p, AT, &[]);
    let output = session
        .gdb(&[
            "monitor icount",
            "p/x $pc",
            "p/x $sp",
            "stepi",
            "stepi",
            "stepi",
            "p/x $pc",
            "monitor icount",
            "reverse-stepi",
            "reverse-stepi",
            "reverse-stepi",
            "p/x $pc",
            "p/x $sp",
            "monitor icount",
            "x/4i $pc",
            "info registers ra",
        ])
        .await;
    assert_eq!(icounts(&output), [AT, AT + 3, AT], "{output}");
    let values = values(&output);
    assert_eq!(values.len(), 5, "{output}");
    assert_eq!((values[0], values[1]), (values[3], values[4]), "{output}");
    assert_eq!(values[0], session.pc(), "{output}");
    assert_eq!(
        output.lines().filter(|line| line.contains("0x8000") && line.contains(":\t")).count(),
        4,
        "{output}"
    );
    let state = state(&p, AT, &[]).await;
    assert_eq!(register(&state, "registers", "sp"), values[1]);
    let ra = register(&state, "registers", "ra");
    assert!(output.lines().any(|line| line.starts_with("ra ") && line.contains(ra)), "{ra}: {output}");
    // A second gdb continues at the position where the first one left, and cannot modify the replay.
    let output = session
        .gdb(&[
            "monitor where",
            "set var $a0 = 1",
            "set var *(long*)0x80001000 = 1",
            "stepi",
            "monitor icount",
        ])
        .await;
    assert!(output.contains(&format!("icount {AT}, event ")), "{output}");
    assert!(output.contains("Cannot access memory at address 0x80001000"), "{output}");
    assert_eq!(icounts(&output), [AT + 1], "{output}");
    drop(session);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gdb_hits_the_same_breakpoints_in_both_directions() {
    let p = recorded().await;
    let trap_entry = register(&state(&p, AT, &[]).await, "csrs", "mtvec").to_string();
    let session = debug(&p, AT, &["--listen", "127.0.0.1:0"]);
    let stop = format!("break *{trap_entry}");
    let output = session
        .gdb(&[
            &stop,
            "continue",
            "p/x $pc",
            "monitor icount",
            "continue",
            "p/x $pc",
            "monitor icount",
            "reverse-continue",
            "p/x $pc",
            "monitor icount",
            "delete",
            "hbreak *0x80000000",
            "reverse-continue",
            "monitor icount",
        ])
        .await;
    let at = icounts(&output);
    assert_eq!(at.len(), 4, "{output}");
    assert!(AT < at[0] && at[0] < at[1], "{output}");
    assert_eq!((at[2], at[3]), (at[0], RESET_VECTOR), "{output}");
    assert!(values(&output).iter().all(|pc| *pc == trap_entry), "{output}");
    // The trap handler grows the stack and then saves `ra` there. Watch that store from both directions.
    // After a watchpoint hit, gdb steps over the access in the direction of execution.
    let output = session
        .gdb(&[
            &stop,
            "continue",
            "monitor icount",
            "delete",
            "stepi",
            "awatch -l *(unsigned long*)$sp",
            "continue",
            "monitor icount",
            "reverse-continue",
            "monitor icount",
        ])
        .await;
    let at = icounts(&output);
    assert_eq!(at[1..], [at[0] + 2, at[0] + 1], "{output}");
    // Run to the end of the recording, and step back from there.
    let end = p.row(NAME).await.unwrap().committed_icount;
    let output = session
        .gdb(&["continue", "monitor icount", "monitor where", "reverse-stepi", "monitor icount"])
        .await;
    assert_eq!(icounts(&output), [end, end - 1], "{output}");
    assert!(output.contains("the guest ends here, with exit code 0"), "{output}");
    drop(session);
    p.cluster.stop().await;
}

/// Each hart counts to 4096 with a `pause` in each iteration, and then hart 0 powers off. The reset vector
/// leaves the hart's number in `a0`.
const TAKING_TURNS: [u32; 11] = [
    0x0000_0293, //  0  li t0, 0
    0x0012_8293, //  4  addi t0, t0, 1
    0x0100_000f, //  8  pause
    0x0000_1337, //  c  lui t1, 1
    0xfe62_9ae3, // 10  bne t0, t1, 0x4
    0x0005_1063, // 14  bnez a0, 0x14
    0x0010_0337, // 18  lui t1, 256
    0x0000_53b7, // 1c  lui t2, 5
    0x5553_839b, // 20  addiw t2, t2, 1365
    0x0073_2023, // 24  sw t2, 0(t1)
    0x0000_006f, // 28  j 0x28
];

/// Returns an ELF file with no sections and one segment at the start of RAM.
fn elf(code: &[u32]) -> Vec<u8> {
    const BASE: u64 = 0x8000_0000;
    let bytes: Vec<u8> = code.iter().flat_map(|word| word.to_le_bytes()).collect();
    let len = bytes.len() as u64;
    let mut elf = b"\x7fELF\x02\x01\x01".to_vec();
    elf.resize(16, 0);
    let halves = |values: &[u16]| values.iter().flat_map(|half| half.to_le_bytes()).collect::<Vec<u8>>();
    let words = |values: &[u32]| values.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
    let longs = |values: &[u64]| values.iter().flat_map(|long| long.to_le_bytes()).collect::<Vec<u8>>();
    // The ELF header: executable, RISC-V, version 1, entry point and program header offset, followed by sizes
    // and counts.
    elf.extend([halves(&[2, 243]), words(&[1]), longs(&[BASE, 64, 0]), words(&[0])].concat());
    elf.extend(halves(&[64, 56, 1, 0, 0, 0]));
    // The program header: a readable and executable load segment, with its file offset, addresses and sizes.
    elf.extend([words(&[1, 5]), longs(&[120, BASE, BASE, len, len, 4]), bytes].concat());
    elf
}

#[tokio::test(flavor = "multi_thread")]
async fn gdb_sees_each_hart_as_a_thread() {
    let p = Processes::start(1, 10_000).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), elf(&TAKING_TURNS)).unwrap();
    let kernel = file.path().to_str().unwrap();
    p.heddle(&["record", "builtin", "--name", NAME, "--kernel", kernel, "--harts", "3"]).await.expect(0);
    let session = debug(&p, 1000, &[]);
    let mut steps = vec!["break *0x80000008"];
    for _ in 0..3 {
        steps.extend(["continue", "p/x $a0"]);
    }
    steps.extend(["p/x $pc", "monitor icount", "stepi", "p/x $pc", "monitor icount"]);
    steps.extend(["reverse-stepi", "p/x $pc", "monitor icount", "monitor where", "delete"]);
    for thread in ["thread 1", "thread 2", "thread 3"] {
        steps.extend([thread, "p/x $a0"]);
    }
    let output = session.gdb(&steps).await;
    let mut found = values(&output);
    assert_eq!(found.len(), 9, "{output}");
    // Each of the three harts must stop at the breakpoint, although gdb resumes only one thread (hart) when
    // it steps over a breakpoint.
    found[..3].sort_unstable();
    assert_eq!(found[..3], ["0x0", "0x1", "0x2"], "{output}");
    // After a step, gdb shows the stepped hart, although another hart's time slice has started.
    assert_eq!(found[3..6], ["0x80000008", "0x8000000c", "0x80000008"], "{output}");
    found[6..].sort_unstable();
    assert_eq!(found[6..], ["0x0", "0x1", "0x2"], "{output}");
    let at = icounts(&output);
    assert_eq!(at[1..], [at[0] + 1, at[0]], "{output}");
    assert!(output.contains(": pc 0x80000008 on hart "), "{output}");
    drop(session);
    check_hart_states(&p).await;
    p.cluster.stop().await;
}

/// Checks `heddle state --hart` on a recording of [`TAKING_TURNS`] with three harts.
async fn check_hart_states(p: &Processes) {
    let current = state(p, 1000, &[]).await;
    let turn = current["turn"].as_u64().unwrap();
    assert_eq!(current["hart"], turn);
    for hart in 0..3usize {
        let number = hart.to_string();
        let shown = state(p, 1000, &["--hart", &number]).await;
        assert_eq!((&shown["hart"], &shown["turn"]), (&json!(hart), &json!(turn)));
        assert_eq!((&shown["digest"], &shown["leaves"]), (&current["digest"], &current["leaves"]));
        assert_eq!(register(&shown, "registers", "a0"), format!("{hart:#x}"));
        let summary = &shown["harts"][hart];
        assert_eq!((&summary["pc"], &summary["mode"]), (&shown["pc"], &shown["mode"]));
        let leaf = &shown["leaves"][format!("hart-{hart}")]["value"];
        assert_eq!((&leaf["pc"], &leaf["x"][10]), (&shown["pc"], &json!(format!("{hart:#x}"))));
        if hart as u64 == turn {
            assert_eq!(shown["registers"], current["registers"]);
        }
        // Every hart runs in machine mode, so its virtual addresses are physical addresses.
        let code = ["--hart", &number, "--memory", "0x80000000:8", "--virtual"];
        assert_eq!(state(p, 1000, &code).await["memory"]["bytes"], "9302000093821200");
        let table = p.heddle(&["state", NAME, "--at", "1000", "--hart", &number]).await.expect(0).out;
        assert!(table.contains(&format!(", machine mode on hart {hart}\n")), "{table}");
        assert!(table.contains(&format!("  hart {turn}  pc ")) && table.contains(", current"), "{table}");
    }
    let refused = p.heddle(&["state", NAME, "--at", "1000", "--hart", "3"]).await.expect(2).err;
    assert!(refused.contains("--hart 3: the recording's machine has 3 harts, numbers 0 to 2"), "{refused}");
}

/// Checks the hashes of the individual state components (the digest's leaves), for the bundled guest after
/// its initialization.
fn check_leaves(state: &Value) {
    let leaves = &state["leaves"];
    for (name, leaf) in leaves.as_object().unwrap() {
        assert_eq!(leaf["hash"].as_str().unwrap().len(), 64, "{name}");
        let is_memory = name == "ram" || name == "disk-0";
        assert_eq!(leaf.get("value").is_none(), is_memory, "{name}");
    }
    let value = |name: &str| &leaves[name]["value"];
    let icount = state["icount"].as_i64().unwrap();
    assert_eq!(value("machine")["icount"], icount);
    let clock = value("clock");
    let virtual_ns = (icount << clock["shift"].as_u64().unwrap()) + clock["bias"].as_i64().unwrap();
    assert_eq!(state["virtual_ns"], virtual_ns);
    assert!(value("clint")["harts"][0]["mtimecmp"].as_str().unwrap().starts_with("0x"));
    assert_eq!(value("plic")["contexts"][0], json!({ "enable": [1, 10], "threshold": 0 }));
    assert!(value("plic")["pending"].is_array() && value("rtc")["irq_pending"].is_boolean());
    assert_eq!((&value("uart")["fifo"], &value("uart")["fifo_on"]), (&json!(""), &json!(true)));
    let disk = value("virtio-block-0");
    let queue = &disk["transport"]["queues"][0];
    let in_flight = disk["in_flight"].as_array().unwrap().len() as u64;
    assert_eq!((&queue["size"], &queue["is_ready"]), (&json!(8), &json!(true)));
    assert_eq!(queue["next_available"], queue["next_used"].as_u64().unwrap() + in_flight);
    assert_eq!(queue["next_available"], value("machine")["next_request"]);
    assert!(queue["next_available"].as_u64() > Some(0), "{queue}");
    assert!(queue["descriptors"].as_str().unwrap().starts_with("0x80"), "{queue}");
    assert_eq!(value("hart")["pc"], state["pc"]);
    assert_eq!(value("hart")["x"][2], register(state, "registers", "sp"));
}

#[tokio::test(flavor = "multi_thread")]
async fn state_and_partial_replay_agree_with_the_recording() {
    let p = recorded().await;
    let row = p.row(NAME).await.unwrap();
    let end = row.committed_icount;
    // The digest at a snapshot equals the recorded digest.
    let snapshot = &row.snapshots[1];
    let shown = state(&p, snapshot.icount, &["--memory", "0x80000000:32"]).await;
    let digest: String = snapshot.digest.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(shown["digest"], digest.as_str());
    assert_eq!(shown["event"], snapshot.event);
    // The guest runs in machine mode, where virtual and physical addresses are the same.
    let same = state(&p, snapshot.icount, &["--memory", "0x80000000:32", "--virtual"]).await;
    assert_eq!(same["memory"]["bytes"], shown["memory"]["bytes"]);
    assert_eq!(shown["memory"]["bytes"].as_str().unwrap().len(), 64);
    check_leaves(&shown);
    let table = p.heddle(&["state", NAME, "--at", "1000", "--memory", "0x80000000:16"]).await.expect(0).out;
    assert!(table.contains("at icount 1,000, event ") && table.contains("mstatus"), "{table}");
    assert!(table.contains("0000000080000000  ") && !table.contains("mtimecmp"), "{table}");
    assert!(table.contains("\n  virtual clock "), "{table}");
    let table = p.heddle(&["state", NAME, "--at", "1000", "--leaves"]).await.expect(0).out;
    for text in ["\"harts\":[{\"msip\":", "\"mtimecmp\":\"0x", "\"next_available\":", "\"fifo\":\"\""] {
        assert!(table.contains(text), "{text}: {table}");
    }
    // On a machine with one hart, the output omits the hart number, but `--hart 0` is accepted.
    let alone = state(&p, 1000, &["--hart", "0"]).await;
    assert!(alone["hart"].is_null() && alone["virtual_ns"].is_i64(), "{alone}");
    assert_eq!(alone, state(&p, 1000, &[]).await);
    let refused = p.heddle(&["state", NAME, "--at", "1000", "--hart", "1"]).await.expect(2).err;
    assert!(refused.contains("has one hart, number 0"), "{refused}");
    for wrong in [["--memory", "0:16"], ["--memory", "0x80000000:0"]] {
        p.heddle(&[&["state", NAME, "--at", "1000"], &wrong[..]].concat()).await.expect(2);
    }
    let last = ["state", NAME, "--at", "1000", "--virtual", "--memory", "0xffffffffffffffff:1"];
    let refused = p.heddle(&last).await.expect(2).err;
    assert!(refused.contains("is mapped at 0xffffffffffffffff"), "{refused}");
    let outside = p.heddle(&["state", NAME, "--at", "1000", "--memory", "0:16"]).await.expect(2).err;
    assert!(outside.contains("in RAM, which is 0x80000000..0x81000000"), "{outside}");
    for command in [vec!["replay", NAME, "--console"], vec!["debug", NAME, "--at", "1000"]] {
        let refused = p.heddle(&[&command[..], &["--qemu", "any"]].concat()).await.expect(2).err;
        assert!(
            refused
                .contains("--qemu applies only to QEMU recordings, but guest was recorded on the built-in"),
            "{refused}"
        );
    }
    let late = p.heddle(&["replay", NAME, "--console", "--timeout", "0"]).await.expect(8);
    assert!(
        late.out.is_empty() && late.err.contains("did not finish within 0 s"),
        "{} {}",
        late.out,
        late.err
    );
    let past = (end + 1).to_string();
    p.heddle(&["state", NAME, "--at", &past]).await.expect(2);

    // Replay a range that neither starts nor ends at a snapshot.
    let from = AT.to_string();
    let to = (AT + 25_000_000).to_string();
    let range =
        p.heddle(&["replay", NAME, "--from", &from, "--to", &to, "-o", "json"]).await.expect(0).json();
    assert_eq!(range["verdict"], "match");
    assert_eq!((range["instructions"].as_u64(), range["proof"].as_str()), (Some(25_000_000), Some("spans")));
    assert_eq!(range["spans"][0]["from"].as_u64(), Some(AT));
    assert_eq!(range["spans"][0]["to"].as_u64(), Some(AT + 25_000_000));
    assert_eq!(range["digest"], state(&p, AT + 25_000_000, &[]).await["digest"]);
    let rest = p.heddle(&["replay", NAME, "--from", &from, "-o", "json"]).await.expect(0).json();
    let whole = p.heddle(&["replay", NAME, "-o", "json"]).await.expect(0).json();
    assert_eq!(rest["digest"], whole["digest"]);
    assert_eq!(rest["instructions"].as_u64(), Some(end - AT));
    // A fault that is injected after the range causes a divergence only if the range is extended to include
    // it.
    let late = format!("{}+flip:{}:x2:4", Build::default(), AT + 40_000_000);
    let within = ["replay", NAME, "--from", &from, "--to", &to, "--against", &late];
    p.heddle(&within).await.expect(0);
    p.heddle(&["replay", NAME, "--from", &from, "--against", &late]).await.expect(3);
    // An invalid fault is refused both by a local replay and by a node.
    let none = format!("{}+flip:{AT}:x32:4", Build::default());
    p.heddle(&["replay", NAME, "--from", &from, "--against", &none]).await.expect(6);
    p.heddle(&["replay", NAME, "--against", &none]).await.expect(6);
    p.heddle(&["replay", NAME, "--from", &to, "--to", &from]).await.expect(2);
    // A range that contains no state check event has no recorded state to compare with.
    let near = (AT + 2).to_string();
    let none = p.heddle(&["replay", NAME, "--from", &(AT + 1).to_string(), "--to", &near]).await.expect(4);
    assert!(none.err.contains("nothing was compared"), "{}", none.err);
    let log = p.heddle(&["hunt", NAME, "--log", NAME]).await.expect(2);
    assert!(log.err.contains("heddle diff"), "{}", log.err);
    p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn indexed_snapshots_work_like_recorded_snapshots() {
    let p = Processes::start(2, 10_000).await;
    let record = ["record", "builtin", "--name", NAME, "--snapshot-every", "0", "-o", "json"];
    let done = p.heddle(&record).await.expect(0).json();
    let row = p.row(NAME).await.unwrap();
    assert!(row.snapshots.is_empty());
    // Choose a position near the end, where the last snapshot will be the nearest one.
    let end = row.committed_icount;
    let at = end - end / 8;
    let from_power_on = state(&p, at, &[]).await;

    let index = ["index", NAME, "--snapshots", "3", "-o", "json"];
    let made = p.heddle(&index).await.expect(0).json();
    let snapshots = p.row(NAME).await.unwrap().snapshots;
    let icounts_of_snapshots: Vec<u64> = snapshots.iter().map(|snapshot| snapshot.icount).collect();
    assert_eq!(made["snapshots"], json!(icounts_of_snapshots), "{made}");
    assert_eq!(icounts_of_snapshots.len(), 3, "{made}");
    for (quarter, icount) in (1..).zip(&icounts_of_snapshots) {
        assert!((end * quarter / 4).abs_diff(*icount) <= 1_000_000 / 2, "{icount} of {end}");
    }

    let replay = ["replay", NAME, "--spans", "4", "-o", "json"];
    let spans = p.heddle(&replay).await.expect(0).json();
    assert_eq!((&spans["verdict"], &spans["role_mismatches"]), (&json!("match"), &json!(0)), "{spans}");
    assert_eq!((&spans["digest"], &spans["instructions"]), (&done["digest"], &done["instructions"]));
    let found = spans["spans"].as_array().unwrap();
    assert_eq!(found.len(), 4, "{spans}");
    for (span, snapshot) in found.iter().zip(&snapshots) {
        let digest: String = snapshot.digest.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((&span["to"], &span["digest"]), (&json!(snapshot.icount), &json!(digest)));
    }
    assert_eq!(state(&p, at, &[]).await, from_power_on);
    let from = at.to_string();
    let rest = p.heddle(&["replay", NAME, "--from", &from, "-o", "json"]).await.expect(0).json();
    assert_eq!((&rest["verdict"], &rest["digest"]), (&json!("match"), &done["digest"]));
    let session = debug(&p, icounts_of_snapshots[2], &[]);
    let output = session.gdb(&["monitor icount", "reverse-stepi", "monitor icount"]).await;
    assert_eq!(icounts(&output), [icounts_of_snapshots[2], icounts_of_snapshots[2] - 1], "{output}");
    drop(session);

    // Indexing again creates nothing. Requesting more snapshots adds to the existing ones.
    let again = p.heddle(&index).await.expect(0).json();
    assert_eq!(again["snapshots"], json!([]), "{again}");
    let more = p.heddle(&["index", NAME, "--snapshots", "7", "-o", "json"]).await.expect(0).json();
    assert_eq!(more["snapshots"].as_array().unwrap().len(), 4, "{more}");
    assert_eq!(p.row(NAME).await.unwrap().snapshots.len(), 7);
    p.cluster.stop().await;
}
