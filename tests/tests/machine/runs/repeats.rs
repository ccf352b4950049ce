//! Tests that `record --repeat` varies its runs and says how much, on this machine and on a cluster.

use super::{Bench, Emulator, json_lines};

const PLACES: [&str; 2] = ["", "--on-cluster"];

#[test]
fn repeat_finds_a_lost_update_and_its_seed_reproduces_it() {
    let bench = Bench::new();
    bench.guest(
        "g.elf",
        r#"static volatile int count, done;
        for (int i = 0; i < 200; i++) count = count + 1;
        __atomic_fetch_add(&done, 1, __ATOMIC_SEQ_CST);
        while (hart) asm("wfi");
        while (done < 2);
        return count != 400"#,
    );
    let record = |options: &str| bench.record(Emulator::Builtin, "g.elf", &format!("--harts 2 {options}"));
    let output = record("--repeat 3 --no-chaos").expect(0).out;
    assert!(output.contains("1 distinct execution") && output.contains("nothing varied"), "{output}");
    let first_failures = PLACES.map(|place| {
        let lines = json_lines(
            &record(&format!("--repeat 100 --until-fail --jobs 1 --chaos=5 -o json {place}")).expect(3),
        );
        let summary = lines.last().unwrap();
        assert_eq!(summary["verifications"][0]["conclusion"], "match", "{summary}");
        let failed = lines.iter().find(|line| line["failure"].is_string()).unwrap_or(&summary["failures"][0]);
        failed["chaos_seed"].as_u64().unwrap()
    });
    assert_eq!(first_failures[0], first_failures[1], "a cluster must use the same schedules");
    record(&format!("--chaos={}", first_failures[0])).expect(1);
}

#[test]
fn repeat_says_when_nothing_varied() {
    let bench = Bench::new();
    bench.guest("g.elf", r#"print("ok\n")"#);
    for place in PLACES {
        let output =
            bench.record(Emulator::Builtin, "g.elf", &format!("--repeat 3 --seed 7 {place}")).expect(0).out;
        assert!(output.contains("1 distinct execution (--chaos=7); nothing varied"), "{output}");
    }
}

#[test]
fn repeat_varies_the_speed_of_qemu_and_sends_input_after_prompts() {
    for place in PLACES {
        let bench = Bench::new();
        bench.guest(
            "g.elf",
            r#"for (int i = 0; i < 2; i++) { print(">"); if (key() != 'a' + i || key() != '\n') return 1; }"#,
        );
        let options = format!("--name g --repeat 3 --keep all --chaos=0 --prompt > {place}");
        bench.record_with_input(Emulator::Qemu, "g.elf", &options, b"a\nb").expect(0);
        // No run is slower, because the jumps of the clock already slow the guest down.
        for (name, shift) in [("g-1", 9), ("g-2", 9), ("g-3", 8)] {
            let description = bench.heddle(&format!("describe recording {name} -o json")).expect(0).out;
            assert!(description.contains(&format!("shift={shift}")), "{description}");
        }
    }
}
