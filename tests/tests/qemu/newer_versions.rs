//! Records and replays a small guest for each main architecture on QEMU 10 and 11. `--full` also boots Linux on them.

use heddle_tests::{Embedded, root, run, skip};

const BOARDS: [(&str, &str); 4] = [
    ("x86_64", "-M pc -kernel tick.elf"),
    ("arm", "-M virt -kernel tick-arm.elf"),
    ("aarch64", "-M virt -cpu cortex-a57 -kernel tick-arm64.elf"),
    ("riscv64", "-M virt -bios none -kernel tick-riscv.elf"),
];

#[test]
fn qemu_10_replays_each_architecture() {
    check(10);
}

#[test]
fn qemu_11_replays_each_architecture() {
    check(11);
}

fn check(version: u32) {
    for (target, board) in BOARDS {
        let qemu = root().join(format!("target/qemu{version}/qemu-system-{target}"));
        if !qemu.exists() {
            return skip(format_args!("{} is missing: run tests/qemu{version}", qemu.display()));
        }
        let embedded = Embedded::default();
        let heddle = |line: &str| {
            let mut command = embedded.command_with_qemu(&qemu);
            run(command.current_dir(root().join("replay-engine/guest")).args(line.split(' ')), b"").expect(0)
        };
        let console = heddle(&format!(
            "record qemu --name tick -- qemu-system-{target} -m 16 -nographic -nic none {board}"
        ))
        .out;
        assert!(console.contains("tick: done"), "{target}: {console}");
        let build = &heddle("get recordings -o json").json()[0]["build"];
        assert!(build.as_str().unwrap().contains(&format!("-{version}.")), "{target}: {build}");
        assert_eq!(heddle("replay tick --console").out, console, "{target}");

        heddle("index tick --snapshots 1");
        let report = heddle("replay tick --spans 2 -o json").json();
        assert_eq!(
            (&report["verdict"], &report["role_mismatches"]),
            (&"match".into(), &0.into()),
            "{report}"
        );
        assert!(report["spans"][1]["from"].as_u64() > Some(0), "{target}: {report}");
    }
}
