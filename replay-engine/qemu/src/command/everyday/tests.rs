//! Tests the conversion of the options that test harnesses commonly pass.

use crate::command::allowlist::check;
use crate::command::{Plan, PlanMode, Refusals, Target, plan};
use std::path::PathBuf;

/// Splits a command line at spaces. A `+` stands for a space within an argument.
fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(|word| word.replace('+', " ")).collect()
}

fn plan_arm(line: &str, mode: PlanMode) -> Result<Plan, Refusals> {
    let line = words(&format!("-nodefaults -nographic {line}"));
    let mut plan = plan(&line, Target { mode, ..Target::new("7.2.0", "arm") })?;
    plan.arguments.drain(..2);
    Ok(plan)
}

#[test]
fn equivalent_options_need_no_note() {
    for (line, recorded) in [
        ("-accel tcg,thread=multi,tb-size=64", ""),
        ("-accel tcg -accel kvm", ""),
        ("-machine accel=tcg:kvm,kernel-irqchip=split", ""),
        ("-overcommit mem-lock=off -mem-prealloc -mem-path /dev/shm -trace pl011_* -vnc none", ""),
        ("-action reboot=shutdown,shutdown=poweroff", "-action reboot=shutdown"),
        ("-smp 1,dies=1 -watchdog-action reset", "-watchdog-action reset -smp 1,dies=1"),
        (
            "-object memory-backend-memfd,id=m,size=1G,share=on,seal=on -numa node,memdev=m",
            "-object memory-backend-ram,id=m,size=1G -numa node,memdev=m",
        ),
        (
            "-object memory-backend-file,id=m,size=1G,mem-path=/dev/shm",
            "-object memory-backend-ram,id=m,size=1G",
        ),
        ("-object qom-type=rng-builtin,id=r", "-object rng-builtin,id=r"),
        ("-machine virt,kernel=k,dtb=d", "-kernel {file:0} -dtb {file:1} -machine virt"),
        (
            "-smbios type=1,serial=ds=a;s=http://h/,sku=,family=a,,b",
            "-smbios type=1,serial=ds=a;s=http://h/,sku=,family=a,,b",
        ),
        (
            "-smbios type=11,path=a,path=b -smbios file=c",
            "-smbios type=11,path={file:0},path={file:1} -smbios file={file:2}",
        ),
        ("-acpitable sig=SSDT,data=a:b", "-acpitable sig=SSDT,data={file:0}:{file:1}"),
        ("-semihosting -semihosting-config enable=off", ""),
    ] {
        let plan = plan_arm(line, PlanMode::Strict).unwrap_or_else(|refused| panic!("{line}: {refused}"));
        assert_eq!((plan.arguments, plan.notes), (words(recorded), vec![]), "{line}");
    }
}

#[test]
fn substitutes_get_one_note() {
    for (line, recorded) in [
        ("-object rng-random,filename=/dev/urandom,id=r", "-object rng-builtin,id=r"),
        ("-accel kvm -accel tcg", ""),
        ("-machine accel=kvm:tcg", ""),
        ("-machine virt,gic-version=host", "-machine virt,gic-version=max"),
        ("-object iothread,id=i -device virtio-scsi-pci,iothread=i", "-device virtio-scsi-pci"),
    ] {
        let plan = plan_arm(line, PlanMode::Adaptive).unwrap();
        assert_eq!((plan.arguments, plan.notes.len()), (words(recorded), 1), "{line}");
        assert!(plan_arm(line, PlanMode::Strict).is_err(), "{line}");
    }
    let target = Target::new("10.0.0", "arm");
    for (given, recorded) in [("clock=vm", "clock=host"), ("base=2020-01-01", "base=2020-01-01,clock=vm")] {
        let plan = plan(&words(&format!("-nodefaults -rtc {given}")), target).unwrap();
        assert_eq!((plan.arguments[2].as_str(), plan.notes.len()), (recorded, 1));
    }
}

#[test]
fn semihosting_keeps_the_command_line_of_plain_qemu() {
    for (line, rest) in [
        ("-semihosting", ""),
        ("-semihosting -kernel out/a,b.elf -append one++two", ",arg=out/a,,b.elf,arg=one,arg=two"),
        ("-kernel k -append x -semihosting-config target=auto,arg=a+b,arg=", ",arg=a b,arg="),
        ("-semihosting-config enable=off,userspace=on -semihosting", ",userspace=on"),
    ] {
        let arguments = plan_arm(line, PlanMode::Strict).unwrap().arguments;
        assert_eq!(arguments.last(), Some(&format!("enable=on,target=native{rest}")), "{line}");
    }
    let m68k = Target::new("7.2.0", "m68k");
    assert!(plan(&words("-semihosting"), m68k).is_err());
    assert!(plan_arm("-semihosting", PlanMode::ExistingLog).is_err());
    assert!(plan_arm("-semihosting-config target=gdb", PlanMode::Adaptive).is_err());
}

#[test]
fn stand_in_connects_the_built_in_network_card() {
    let target = Target { mode: PlanMode::StandIn, ..Target::new("7.2.0", "arm") };
    for (board, is_connected) in [("lm3s6965evb", true), ("microbit", false)] {
        let plan = plan(&words(&format!("-M {board}")), target).unwrap();
        assert_eq!(plan.arguments.contains(&"-netdev".into()), is_connected, "{board}");
    }
}

#[test]
fn splits_multiboot_modules_unless_the_text_names_a_file() {
    let mut plan = plan_arm("-initrd a+x=1,,2,b -kernel k", PlanMode::Strict).unwrap();
    plan.split_modules(|_| true);
    assert_eq!(plan.files, ["a x=1,,2,b", "k"].map(PathBuf::from));
    plan.split_modules(|_| false);
    assert_eq!(plan.files, ["a", "k", "b"].map(PathBuf::from));
    assert_eq!(plan.arguments[1], "{file:0} x=1,,2,{file:2}");
    check(&plan.arguments).unwrap();
}

#[test]
fn recordings_cannot_reach_the_host_through_these_options() {
    for line in [
        "-semihosting",
        "-semihosting-config target=native",
        "-semihosting-config enable=on,target=auto",
        "-semihosting-config enable=on,target=native,target=gdb",
        "-smbios file=table",
        "-smbios type=11,path={file:0},path=table",
        "-acpitable file={file:0}:table",
        "-acpitable table",
        "-initrd {file:0}+x,module",
        "-trace file=out",
        "-object filter-dump,id=d,netdev=n,file=out",
    ] {
        assert!(check(&words(line)).is_err(), "{line}");
    }
    assert!(plan_arm("-object memory-backend-file,id=m,size=1G,mem-path=image", PlanMode::Adaptive).is_err());
}
