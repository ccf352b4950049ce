//! Checks `state --tasks` and `state --print` on a guest whose tasks hang in known places.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, X86_64, functions, line_of, number, sources};
use serde_json::{Value, json};

fn task<'a>(state: &'a Value, name: &str) -> &'a Value {
    let mut tasks = state["tasks"].as_array().unwrap().iter();
    tasks.find(|task| task["name"] == name).unwrap_or_else(|| panic!("{name} is not in {state}"))
}

fn check(board: Board, options: &str) -> Option<Guest> {
    let guest = Guest::new(board)?;
    guest.record(&format!("{} {options}", sources("waits.c")));
    let state = guest.state("--tasks");
    let states = state["tasks"].as_array().unwrap().iter().map(|task| json!([task["name"], task["state"]]));
    let expected = json!([
        ["boss", "running"],
        ["left", "waiting"],
        ["right", "waiting"],
        ["poller", "waiting"],
        ["spinner", "ready"],
        ["again", "ready"],
        ["orphan", "waiting"],
        ["worker", "suspended"]
    ]);
    assert_eq!(json!([Value::from_iter(states), state["notes"]]), json!([expected, []]));
    assert_eq!(task(&state, "worker")["calls"], json!([]));
    for (name, variable, ticks, holder) in
        [("left", "sensors[1].lock", 2, "right"), ("right", "bus", 4, "left")]
    {
        let task = task(&state, name);
        assert!(functions(task).ends_with(&["take", name]), "{task}");
        assert!(
            task["backtrace"]
                .as_array()
                .unwrap()
                .iter()
                .any(|frame| frame["line"] == line_of("waits.c", "@take"))
        );
        assert_eq!([&task["mutex"]["name"], &task["mutex"]["holder"]["name"]], [variable, holder]);
        let [call] = &task["calls"].as_array().unwrap()[..] else { panic!("{task}") };
        assert_eq!(call["values"], json!({"object": task["mutex"]["address"], "ticks": ticks}));
    }
    let poller = task(&state, "poller");
    assert_eq!(json!([poller["calls"][0]["details"], poller["mutex"]]), json!([{"object": "data"}, null]));
    // `again` has the address of a task that has run, and has ended with a mutex.
    let abandoned = &task(&state, "orphan")["mutex"];
    assert_eq!(json!([abandoned["name"], abandoned["holder"]]), json!(["spare", null]));
    assert_eq!(
        json!([task(&state, "again")["last_ran"], task(&state, "again")["backtrace"]]),
        json!([null, []])
    );
    assert_eq!(state["cycles"].as_array().unwrap().len(), 1);
    Some(guest)
}

#[test]
fn waits_on_the_builtin_machine() {
    check(BUILTIN, "-DZEPHYR");
    let Some(guest) = check(BUILTIN, "") else { return };
    let state = guest.state("--tasks");
    let text = guest.heddle("state guest --tasks").expect(0).out;
    let address = task(&state, "right")["mutex"]["address"].as_str().unwrap();
    assert!(
        text.ends_with(&format!("  task right waits for mutex bus ({address}), held by task left\n")),
        "{text}"
    );

    // No task gets the frames of another during a switch, and `last_ran` is the last icount of a task.
    let stop = number(&task(&state, "spinner")["last_ran"]);
    for at in (stop..stop + 80).step_by(4) {
        let state = guest.state(&format!("--at {at} --tasks"));
        assert_eq!(state["task"]["name"] == "spinner", at == stop);
        assert!(functions(task(&state, "spinner")).ends_with(&["vPortYield", "spinner"]), "{state}");
        assert!(!functions(task(&state, "boss")).contains(&"spinner"), "{state}");
    }
    let before = guest.state(&format!("--at {} --tasks", task(&state, "right")["calls"][0]["icount"]));
    assert_eq!(
        json!([before["cycles"], task(&before, "left")["mutex"]["name"]]),
        json!([[], "sensors[1].lock"])
    );
    assert!(guest.index().len() > 5);
    assert_eq!(guest.state("--tasks")["tasks"], state["tasks"]);
    assert_eq!(guest.state(&format!("--at {} --tasks", before["icount"]))["tasks"], before["tasks"]);
}

#[test]
fn a_restarted_task_does_not_hold_the_mutex_of_its_predecessor() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    guest.record(&format!("{} -DRESTARTS", sources("waits.c")));
    let state = guest.state("--tasks");
    let mutex = &task(&state, "again")["mutex"];
    assert_eq!(json!([mutex["name"], mutex["holder"]]), json!(["spare", null]));
}

#[test]
fn ram_behind_trustzone_is_read() {
    let qemu = "qemu-system-arm -M mps2-an505 -semihosting -kernel guest.elf";
    let board = Board { qemu, layout: [0x1000_0000, 0x3800_0000], ..CORTEX_M };
    let Some(guest) = Guest::running(board, "volatile int total; void run(void) { total = 42; finish(); }")
    else {
        return;
    };
    assert_eq!(guest.state("--print total")["values"]["total"], 42);
}

#[test]
fn a_parked_cpu_runs_no_task() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    let park =
        r#"if (({ long id; __asm__ volatile("csrr %0, mhartid" : "=r"(id)); id; })) for (;;) __asm__("wfi")"#;
    let source = std::fs::read_to_string(sources("waits.c")).unwrap();
    guest.write("main.c", &source.replace("void run(void)", "KEPT void boot(void)"));
    guest.write("main.c", &format!("{}\nvoid run(void) {{ {park}; boot(); }}", guest.read("main.c")));
    guest.build_kernel("main.c");
    guest.heddle("record builtin --name guest --harts 2 --timeout 60s --kernel guest.elf").expect(0);
    let state = guest.state("--tasks");
    assert_eq!(task(&state, "boss")["cpu"], 0);
    assert!(functions(task(&state, "boss")).ends_with(&["hung", "boss"]), "{state}");
}

#[test]
fn waits_on_cortex_m() {
    let Some(guest) = check(CORTEX_M, "") else { return };
    let values = &guest.state("--print *(int*)0x40004010,*(int*)0x70000000,tasks[0].pcTaskName")["values"];
    assert_eq!(Vec::from_iter(values.as_object().unwrap().values()), ["<unmapped>", "<unmapped>", "boss"]);
}

#[test]
fn waits_on_riscv32() {
    check(RISCV32, "");
}

#[test]
fn waits_on_aarch64() {
    let Some(guest) = check(AARCH64, "-DZEPHYR") else { return };
    assert_eq!(guest.state("--print *(int*)0x9000018")["values"]["*(int*)0x9000018"], "<unmapped>");
}

#[test]
fn waits_on_x86_64() {
    check(X86_64, "-DZEPHYR");
}

#[test]
fn an_argument_is_unavailable_until_the_prologue_has_stored_it() {
    const SOURCE: &str = "int total;\n__attribute__((optimize(0))) void add(int amount) {\n total += amount;\n}\n\
                          void run(void) { add(7); finish(); }";
    let Some(guest) = Guest::running(BUILTIN, SOURCE) else { return };
    let start = number(&guest.hits("calls add")[0]["icount"]);
    let amount = |at| guest.state(&format!("--at {at} --print amount"))["values"]["amount"].clone();
    let mut amounts = Vec::from_iter((start..start + 9).map(amount));
    amounts.dedup();
    assert_eq!(amounts, [json!(7), json!("<unavailable>"), json!(7)]);
    assert!(
        guest
            .heddle("state guest --print total*2,add")
            .expect(0)
            .out
            .contains("values\n  total*2 = 14\n  add = 0x")
    );
    for (options, reason) in
        [("--print amuont", "amuont"), ("--at add --print $retval", "only `calls`"), ("--tasks", "FreeRTOS")]
    {
        assert!(guest.heddle(&format!("state guest {options}")).expect(2).err.contains(reason), "{options}");
    }
}
