//! Prepares findings on both emulators, and lets the scripts in `tests/web` look at them in Chromium.

use super::{Site, text};
use heddle_tests::assembler::Assembler;
use heddle_tests::{root, run, skip};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Returns a guest that prints [`MARKUP`], after it has loaded `value` into `s1` in `compute` and stored it in `copy`.
fn guest(value: u32) -> String {
    format!(
        r#".text
        .globl _start
        .type _start, @function
        _start: .cfi_startproc
            .cfi_undefined ra
            jal compute
            la t0, line
            li t1, 0x10000000
        1:  lbu t2, 0(t0)
            sb t2, 0(t1)
            addi t0, t0, 1
            addi t2, t2, -10
            bnez t2, 1b
            li t0, 0x100000
            li t1, 0x5555
            sw t1, 0(t0)
        2:  j 2b
            .cfi_endproc
        .size _start, . - _start
        .type compute, @function
        compute: .cfi_startproc
            lla t0, value
        load: lw s1, 0(t0)
            sw s1, 4(t0)
            ret
            .cfi_endproc
        .size compute, . - compute
        .data
        value: .word {value}
        .type copy, @object
        copy: .word 0
        .size copy, 4
        line: .ascii "says {MARKUP}\n"
        "#
    )
}

/// Returns the source line of the guest's load according to `addr2line`.
fn place_of_load(elf: &Path) -> String {
    let tool = |name: &str| Command::new(format!("riscv64-unknown-elf-{name}"));
    let symbols = run(tool("nm").arg(elf), b"").expect(0).out;
    let address = symbols.lines().find_map(|line| line.strip_suffix(" t load")).unwrap();
    run(tool("addr2line").arg("-e").arg(elf).arg(address), b"").expect(0).out.trim().into()
}

fn chromium() -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH").unwrap();
    let found = std::env::split_paths(&path).map(|dir| dir.join("chromium")).find(|file| file.exists());
    let found = found.filter(|_| root().join("target/web/installed").exists());
    if found.is_none() {
        skip("chromium or playwright-core is not installed");
    }
    found
}

fn run_script(site: &Site, name: &str, given: &Value) {
    let mut node = Command::new("node");
    // Chromium leaves files in its home directory.
    node.env("HOME", site.dir.path()).arg(root().join("tests/web").join(name)).arg(given.to_string());
    run(&mut node, b"").expect(0);
}

/// Compiles a copy of a guest in `tests/guests/answers`. The copy is in `src`, and ends with markup.
fn build(site: &Site, source: &str, elf: &str) {
    let guests = root().join("tests/guests/answers");
    let dir = site.dir.path().join("src");
    std::fs::create_dir_all(&dir).unwrap();
    let text = std::fs::read_to_string(guests.join(source)).unwrap();
    std::fs::write(dir.join(source), format!("{text}// {MARKUP}\n").replace('\n', "\r\n")).unwrap();
    std::fs::write(dir.join("guest.ld"), "SECTIONS { . = 0x80000000; .text : { *(.start) *(.text*) } }")
        .unwrap();
    let options = "-g -O2 -nostdlib -march=rv64imac_zicsr -mabi=lp64 -mcmodel=medany -Tguest.ld -include";
    let mut gcc = Command::new("riscv64-unknown-elf-gcc");
    gcc.current_dir(dir).args(options.split(' ')).arg(guests.join("riscv.h"));
    run(gcc.args([source, "-o", &format!("../{elf}")]), b"").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn browser_leads_from_failed_tests_to_their_source_lines() {
    let Some((chromium, _)) = chromium().zip(Assembler::new()) else { return };
    let site = Site::start().await;
    build(&site, "chaos.c", "racy.elf");
    build(&site, "waits.c", "waits.elf");
    let qemu = "qemu-system-riscv64 -M virt -m 16 -bios none -display none -nic none -icount shift=5 -kernel";
    let mut exec = site.command("exec --sources src --chaos=1 --repeat 200 --until-fail -- env");
    let racy = run(exec.arg("HEDDLE_TEST=wakeup").args(qemu.split(' ')).arg("racy.elf"), b"").expect(1);
    let diff = racy.err.lines().find_map(|line| line.split_once("to find the cause: heddle ")).unwrap().1;
    let diff = site.heddle(&format!("{diff} -o json")).json();
    let mut record = site.command("record builtin --name hang --kernel waits.elf --success-code 7 --label");
    assert_ne!(run(record.arg(format!("test={MARKUP}")), b"").code, 0);

    // A moved tree is found, and a file that is only on the server's disk stays there.
    let file = site.dir.path().canonicalize().unwrap().join("src/waits.c").display().to_string();
    let text = |file: &str| site.lines(&format!("recordings/{}/text?file={file}", site.id("hang")));
    assert_eq!(text(&file), [json!({"end": true})]);
    site.heddle("symbols hang --sources tls").expect(4);
    std::fs::rename(site.dir.path().join("src"), site.dir.path().join("moved")).unwrap();
    let moved = site.dir.path().join("moved/waits.c");
    std::fs::write(&moved, std::fs::read(&moved).unwrap()).unwrap();
    assert!(site.heddle("symbols hang --sources moved").expect(0).err.contains("may have been edited"));
    assert_eq!(
        text(&root().join("tests/guests/answers/riscv.h").display().to_string()),
        [json!({"end": true})]
    );
    let exported = site.heddle("export hang --to exported").expect(0).err;
    site.heddle("delete recording hang").expect(0);
    site.heddle(&format!("import {}", exported.trim().strip_prefix("exported ").unwrap())).expect(0);

    let steps = diff["interleavings"][0]["steps"].as_array().unwrap();
    let given = json!({
        "chromium": chromium,
        "url": site.url,
        "token": site.token("replayer"),
        "markup": MARKUP,
        "race": Vec::from_iter(steps.iter().map(|step| &step["icount"])),
        "tasks": site.heddle("state hang --tasks -o json").expect(0).json()["tasks"],
    });
    run_script(&site, "suite.mjs", &given);
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn browser_shows_tasks_and_values() {
    let Some((chromium, _)) = chromium().zip(Assembler::new()) else { return };
    let site = Site::start().await;
    build(&site, "tasks.c", "tasks.elf");
    site.heddle("record builtin --name tasks --kernel tasks.elf").expect(0);
    let given = json!({ "chromium": chromium, "url": site.url, "token": site.token("replayer") });
    run_script(&site, "tasks.mjs", &given);
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn browser_walks_from_the_overview_to_findings_and_recordings() {
    let Some(chromium) = chromium() else { return };
    let Some(assembler) = Assembler::new() else { return };
    let options = ["-g", "-Wl,-n,-Ttext=0x80000000,--no-relax,--build-id=none,--no-warn-rwx-segments"];
    let [old, new] = [("old.elf", 0x11), ("new.elf", 0x15)]
        .map(|(name, value)| assembler.link(name, &options, &guest(value)));
    let place = place_of_load(&old);
    let old = old.display();
    let new = new.display();

    let site = Site::start().await;
    let mut record = site.command(&format!("record builtin --bios {old} --memory 4M --label suite=night"));
    run(record.args(["--name", MARKUP, "--label", &format!("note={MARKUP}")]), b"").expect(0);
    let qemu = format!("qemu-system-riscv64 -M virt -m 16 -nographic -bios none -kernel {old}");
    site.heddle(&format!("record qemu --name on-qemu -- {qemu}")).expect(0);
    // The load is the tenth instruction, counting the boot ROM, so this recording ends before the fault.
    let short = "--name short --label suite=night --max-instructions 2";
    site.heddle(&format!("record builtin --bios {old} --memory 4M {short}")).expect(8);
    let batch = site.batch("replay -l suite=night --against +flip:10:x9:3", 3);
    let hunt = site.heddle(&format!("hunt on-qemu --with kernel={new} -o json")).expect(3).json();

    let debug = format!("heddle debug {} --at 9", &text(&batch["findings"][0]["places"][0]["id"])[..8]);
    let given = json!({
        "chromium": chromium,
        "url": site.url,
        "tokens": { "reader": site.token("reader"), "replayer": site.token("replayer") },
        "node": site.cluster.pid("node-1"),
        "markup": MARKUP,
        "batch": batch["batch"],
        "builtin": { "values": [0x11, 0x19], "instruction": "lw s1, 0(t0)", "place": place, "debug": debug },
        "qemu": { "values": [0x11, 0x15], "instruction": "lw s1,0(t0)", "place": place, "debug": hunt["next"] },
    });
    run_script(&site, "walk.mjs", &given);
    site.cluster.stop().await;
}
