//! Checks the tasks in hits, states and profiles against a guest whose tasks pass their own numbers to `work`.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV64, X86_64, number, sources};

const NAMES: [&str; 3] = ["red", "workers[0]", "workers[1]"];

fn folded(guest: &Guest, options: &str) -> String {
    guest.heddle(&format!("profile guest --folded stacks {options}")).expect(0);
    guest.read("stacks")
}

fn check(board: Board, options: &str) {
    let Some(guest) = Guest::new(board) else { return };
    // A snapshot of QEMU needs events around it.
    guest.record(&format!("{} -DTICKS {options}", sources("tasks.c")));
    let calls = guest.hits("calls work");
    assert_eq!(calls.len(), 60);
    for call in &calls {
        assert_eq!(call["values"]["task"], NAMES[number(&call["values"]["number"]) as usize]);
    }
    let writes = guest.hits("writes last_worker --process workers[0]");
    assert_eq!(Vec::from_iter(writes.iter().map(|hit| number(&hit["value"]))), [1; 20]);
    assert_eq!(guest.state(&format!("--at {}", calls[32]["icount"]))["task"]["name"], NAMES[2]);
    assert!(guest.state("--at run")["task"].is_null());

    let whole = folded(&guest, "--spans 1");
    for (index, name) in NAMES.iter().enumerate() {
        let own = Vec::from_iter(whole.lines().filter(|line| line.starts_with(&format!("[{name}];"))));
        let working = Vec::from_iter(own.iter().filter(|line| line.contains(";work ")));
        assert!(
            matches!(working[..], [only] if only.contains(&format!(";body_{index};step;work "))),
            "{whole}"
        );
        assert_eq!(Vec::from_iter(folded(&guest, &format!("--process {name}")).lines()), own);
    }
    assert!(whole.lines().all(|line| line.matches("body_").count() <= 1), "{whole}");
    assert!(whole.contains(";run;clear ") && whole.matches(";clear ").count() == 1, "{whole}");
    assert!(guest.index().len() > 5);
    assert_eq!(folded(&guest, "--spans 8"), whole);
    guest.heddle("profile guest --process blue").expect(4);
    for (process, kind) in [("blue", "not-found"), ("workers[0]", "no-hits")] {
        let output = guest
            .heddle(&format!("query guest writes last_worker --value 77777 --process {process} -o json"));
        assert!(output.expect(4).err.contains(&format!(r#""kind":"{kind}""#)), "{process}");
    }
}

#[test]
fn tasks_on_the_builtin_machine() {
    check(BUILTIN, "");
    check(BUILTIN, "-DZEPHYR");
}

#[test]
fn tasks_on_cortex_m() {
    check(CORTEX_M, "");
}

#[test]
fn tasks_on_aarch64() {
    check(AARCH64, "-DZEPHYR");
}

#[test]
fn tasks_on_x86_64() {
    check(X86_64, "");
}

#[test]
fn preempted_tasks_keep_their_stacks() {
    const KERNEL: &str = r#"struct { char pcTaskName[8]; } all[] = { {"first"}, {"second"} }, *volatile pxCurrentTCB = all;
        #define acknowledge_timer() (acknowledge_timer(), pxCurrentTCB = all + (pxCurrentTCB == all))
        #define start_timer() (pxCurrentTCB = all, start_timer())"#;
    for guest in [BUILTIN, RISCV64].into_iter().filter_map(Guest::new) {
        guest.write("main.c", &format!("{KERNEL}\n#include \"{}\"", sources("threads.c")));
        guest.record("main.c");
        let stacks = folded(&guest, "--spans 1");
        for (function, start) in [("second_thread", "[second];second_thread"), (";work", "[first];run;work")]
        {
            let own = Vec::from_iter(stacks.lines().filter(|line| line.contains(function)));
            assert!(own.len() > 1 && own.iter().all(|line| line.starts_with(start)), "{stacks}");
        }
        guest.index();
        assert_eq!(folded(&guest, "--spans 8"), stacks);
    }
}
