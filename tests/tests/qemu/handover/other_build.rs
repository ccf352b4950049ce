//! Tests recordings whose own QEMU build is missing.

use super::{LINE, Machine, QEMU};
use heddle_tests::qemu_path;

/// Writes a copy of the installed QEMU that has one more byte, and so is another build.
fn other_build(machine: &Machine, dir: &str, byte: char) {
    let copy = format!("{dir}/{QEMU}");
    let installed = qemu_path("arm");
    let script = format!("PATH=/usr/bin; mkdir -p {dir}; cp {installed} {copy}; printf {byte} >> {copy}");
    machine.sh(&script).expect(0);
}

/// Writes a build that changes one byte of RAM, which a final digest reveals.
fn broken_build(machine: &Machine, dir: &str) {
    other_build(machine, "real", 'b');
    let script = format!(
        r#"PATH=/usr/bin; mkdir -p {dir}; mv real {dir}/real
        printf '#!/bin/sh\nexec %s/real/{QEMU} "$@" -device loader,addr=0x20001000,data=1,data-len=1\n' "$(realpath {dir})" > {dir}/{QEMU}
        chmod +x {dir}/{QEMU}"#
    );
    machine.sh(&script).expect(0);
}

/// Returns a laptop that has imported `good`, `bad` and `hung`, and the name of the build that made them.
fn laptop_with_recordings() -> Option<(Machine, String)> {
    let ci = Machine::after_failure()?;
    let laptop = Machine::laptop();
    ci.sh("make test QEMU=true FAILS=-DHANGS").expect(0);
    ci.sh(&format!("heddle record qemu --name hung --timeout 1s -- {LINE} build/bad.elf")).expect(8);
    ci.sh("heddle export -l outcome --to out").expect(0);
    ci.send("out", &laptop);
    let build = laptop.sh("heddle import out -o json").expect(0).json()[0]["build"].as_str().unwrap().into();
    Some((laptop, build))
}

#[test]
fn closest_build_runs_and_every_command_says_so() {
    let Some((laptop, build)) = laptop_with_recordings() else { return };
    other_build(&laptop, "../bin", 'a');
    let remark = format!("{build}, which made the recording, is not installed");
    for command in [
        "replay bad",
        "replay bad --console",
        "replay -l exec",
        "hunt bad",
        "query bad calls add",
        "profile bad",
        "state bad --at end",
        "rerun good",
    ] {
        let output = laptop.sh(&format!("heddle {command}")).expect(0);
        assert!(
            format!("{}{}", output.out, output.err).contains(&remark),
            "{command}: {}{}",
            output.out,
            output.err
        );
    }
    let state = laptop.sh("heddle state bad --at end --memory total -o json").expect(0);
    assert!(state.out.contains("34000000"), "{}", state.out);
    let listed = &laptop.sh("heddle get recordings bad -o json").json();
    assert_eq!((&listed["result"], &listed["verified"]), (&"match".into(), &"no".into()));
    assert_ne!(listed["proved_by"], build.as_str());
    laptop.sh("heddle index bad").expect(6);

    // The substitute is also the baseline of a candidate.
    other_build(&laptop, "../same", 'c');
    laptop.sh(&format!("heddle replay hung --against ../same/{QEMU}")).expect(0);
    let hunted = laptop.sh(&format!("heddle hunt bad --against ../bin/{QEMU}")).expect(6);
    assert!(hunted.err.contains(&format!("a closer comparison needs {build}")), "{}", hunted.err);
    laptop.sh(&format!("printf '#!/bin/sh\\nexec {QEMU} \"$@\"' > wrapper; /bin/chmod +x wrapper")).expect(0);
    laptop.sh("heddle replay bad --against ./wrapper").expect(0);
    broken_build(&laptop, "../broken");
    let diverged = laptop.sh(&format!("heddle replay hung --against ../broken/{QEMU}")).expect(3);
    assert!(diverged.out.contains(&remark), "{}", diverged.out);
}

#[test]
fn failure_of_the_closest_build_names_the_needed_one() {
    let Some((laptop, build)) = laptop_with_recordings() else { return };
    broken_build(&laptop, "../bin");
    for command in [
        "replay hung",
        "replay hung --console",
        "replay -l name=hung",
        "hunt hung",
        "query hung calls add",
        "state hung --at 5",
        "debug hung --at 5",
    ] {
        let output = laptop.sh(&format!("heddle {command}")).expect(6);
        let text = output.out + &output.err;
        assert!(text.contains(&format!("the recording needs {build}")), "{command}: {text}");
    }
    let listed = &laptop.sh("heddle get recordings hung -o json").json();
    assert_eq!((&listed["result"], &listed["verified"]), (&serde_json::Value::Null, &"no".into()));
    laptop.sh(&format!("heddle state hung --at 5 --qemu {}", qemu_path("arm"))).expect(0);
}
