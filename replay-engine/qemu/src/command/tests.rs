//! Tests the conversion of a user's QEMU command line into a recordable one.

use super::*;
use crate::command::allowlist::check;
use crate::recorded::{arguments, isolated};
use heddle_proto::QemuSpec;

const X86: Target<'static> = Target::new("7.2.0", "x86_64");

fn plan_x86(line: &str) -> Result<Plan, Refusals> {
    plan(&line.split_whitespace().map(String::from).collect::<Vec<_>>(), X86)
}

#[test]
fn rewrites_files_disks_and_networks() {
    let plan = plan_x86("-M pc -m 256 -nographic -kernel vmlinuz -append console=ttyS0 -drive file=d.img,if=virtio,format=raw \
                   -netdev user,id=n0 -device virtio-net-pci,netdev=n0 -icount 5")
    .unwrap();
    let line = plan.arguments.join(" ");
    assert_eq!(plan.files, [PathBuf::from("vmlinuz")]);
    assert_eq!(plan.disks, [Disk { path: "d.img".into(), format: Some("raw".into()) }]);
    assert_eq!((plan.memory_bytes, plan.machine.as_str()), (256 << 20, "pc"));
    assert_eq!(plan.icount, "shift=5,sleep=on");
    for part in [
        "-kernel {file:0}",
        "file={disk:0},if=none,format=qcow2,cache=unsafe,id=heddle-disk0-image",
        "driver=blkreplay,if=none,image=heddle-disk0-image,id=heddle-disk0",
        "virtio-blk-pci,drive=heddle-disk0",
        "filter-replay,id=n0-replay,netdev=n0",
        "virtio-net-pci,netdev=n0,tx=timer",
        "apic-common.vapic=off",
    ] {
        assert!(line.contains(part), "{part} is missing from {line}");
    }
    assert!(
        plan_x86("-device e1000,romfile= -M q35 -machine graphics=off")
            .unwrap()
            .arguments
            .join(" ")
            .contains("romfile=")
    );
    assert_eq!(plan_x86("-M q35 -machine graphics=off -machine accel=tcg").unwrap().machine, "q35");
    assert!(!plan_x86("-nodefaults -display none").unwrap().arguments.join(" ").contains("netdev"));
    assert!(plan_x86("").unwrap().arguments.join(" ").contains("rtl8139,netdev=heddle-net0"));
}

#[test]
fn rejects_unreplayable_options_by_name() {
    for (line, name) in [
        ("-rtc base=localtime", "localtime"),
        ("-device vfio-pci,host=01:00.0", "vfio-pci"),
        ("-device usb-host,hostbus=1", "usb-host"),
        ("-object rng-egd,id=r,chardev=c", "rng-egd"),
        ("-netdev tap,id=n0", "tap"),
        ("-blockdev driver=file,filename=x", "-blockdev"),
        ("-no-such-option 1", "-no-such-option"),
        ("-kernel", "-kernel"),
        ("-append {file:7}", "{file:7}"),
        ("-device driver=vfio-pci,host=1", "vfio-pci"),
        ("-device {\"driver\":\"vfio-pci\"}", "vfio-pci"),
        ("-M pc,dumpdtb=x", "dumpdtb"),
        ("-icount shift=5,rr=replay,rrfile=x", "rr=replay"),
        ("-drive driver=blkreplay,if=none,image=a,id=b", "blkreplay"),
        ("-serial mon:udp::1", "udp"),
        ("-device virtconsole,chardev=c", "virtconsole"),
    ] {
        let refused = plan_x86(line).unwrap_err();
        assert_eq!(refused.0.len(), 1, "{line}: {refused}");
        assert!(refused.0[0].option.contains(name), "{line}: {refused}");
        assert!(refused.0[0].reason.len() > 10, "{line}: {refused}");
    }
}

/// The user sees all errors in one run, and an unknown flag does not consume the option after it.
#[test]
fn reports_all_rejected_options_at_once() {
    let refused =
        plan_x86("-no-such-flag -kernel k -nor-this 3 -incoming tcp:0:1 -daemonize -m 64 -gdb stdio -append")
            .unwrap_err();
    let options: Vec<&str> = refused.0.iter().map(|one| one.option.as_str()).collect();
    assert_eq!(
        options,
        ["-no-such-flag", "-nor-this 3", "-incoming tcp:0:1", "-daemonize", "-gdb stdio", "-append"]
    );
    assert_eq!(refused.to_string().lines().count(), 6);
    // These errors are detected only after the whole command line has been read.
    let late = plan_x86("-daemonize -net nic -net nic -boot splash=f -k ../k").unwrap_err();
    assert!(
        late.0.iter().map(|one| one.option.as_str()).eq(["-daemonize", "-net", "-boot splash=f", "-k ../k"]),
        "{late}"
    );
}

#[test]
fn turns_announcements_off_only_for_a_new_machine_on_qemu_11() {
    let is_off = |options: &str, version| {
        let line = format!("-nic user,model=virtio -drive file=d,if=virtio {options}");
        let words: Vec<String> = line.split_whitespace().map(String::from).collect();
        let planned = plan(&words, Target { version, ..X86 }).unwrap();
        planned.arguments.iter().any(|word| word.contains("guest_announce=off"))
    };
    assert!(is_off("", "11.1.0"));
    assert!(!is_off("", "10.0.0"));
    assert!(!is_off("-loadvm booted", "11.1.0"));
}

#[test]
fn keeps_the_period_of_a_rate_limit() {
    let has_period =
        |line: &str| plan_x86(line).unwrap().arguments.iter().any(|word| word.contains(".period="));
    assert!(has_period("-device virtio-rng"));
    assert!(!has_period("-device virtio-rng,max-bytes=64"));
    assert!(!has_period("-device virtio-rng-pci -global virtio-rng-device.max-bytes=64"));
    assert!(!has_period("-device virtio-balloon"));
}

/// The guest must see the same device addresses and network interface names as under plain QEMU.
#[test]
fn creates_devices_in_qemu_order() {
    let devices = |line: &str| -> Vec<String> {
        let planned = plan_x86(line).unwrap().arguments;
        let pairs = planned.windows(2).filter(|pair| pair[0] == "-device");
        pairs.map(|pair| pair[1].split(',').next().unwrap().to_string()).collect()
    };
    let line = "-drive file=d,if=virtio -device virtio-rng-pci -nic user,model=e1000";
    assert_eq!(devices(line), ["e1000", "virtio-rng-pci", "virtio-blk-pci"]);
    assert_eq!(devices("-drive file=d,if=virtio"), ["rtl8139", "virtio-blk-pci"]);
    // A saved state already contains QEMU's default network card (e1000), so Heddle must not replace it with
    // an rtl8139 for a guest that starts from such a state.
    let saved = plan_x86("-loadvm booted -drive file=d,if=virtio").unwrap();
    assert_eq!(saved.start_state, Some(StateSource::Snapshot("booted".into())));
    assert_eq!(devices("-loadvm booted -drive file=d,if=virtio"), ["e1000", "virtio-blk-pci"]);
    let forwarded = plan_x86("-kernel k -nic user,hostfwd=tcp::1-:2").unwrap();
    let live = forwarded.live_arguments();
    let different = forwarded.arguments.iter().zip(&live).filter(|(recorded, live)| recorded != live);
    assert!(different.map(|(_, live)| live.as_str()).eq(["user,hostfwd=tcp::1-:2,id=heddle-net0"]));
}

/// Real command lines often have options that Heddle must change. Each change gives a note, or an error in
/// strict mode.
#[test]
fn changed_options_are_noted_or_rejected_in_strict_mode() {
    for (line, becomes, without) in [
        ("-enable-kvm", "", "kvm"),
        ("-cpu host,+avx", "-cpu max,+avx", "host"),
        ("-M pc,accel=kvm,kernel_irqchip=on", "-machine pc", "kvm"),
        ("-accel kvm", "", "-accel"),
        ("-snapshot", "", "-snapshot"),
        ("-display gtk", "-display none", "gtk"),
        ("-monitor stdio", "-monitor none", "stdio"),
    ] {
        let plan = plan_x86(line).unwrap();
        let recorded = plan.arguments.join(" ");
        assert!(recorded.contains(becomes) && !recorded.contains(without), "{line}: {recorded}");
        let option = line.split(' ').next().unwrap().replace("-M", "-machine");
        assert!(plan.notes.iter().any(|note| note.starts_with(&option)), "{line}: {:?}", plan.notes);
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        let strict = super::plan(&words, Target { mode: PlanMode::Strict, ..X86 });
        assert_eq!(strict.unwrap_err().0.len(), 1, "{line}");
    }
}

/// A command line written for QEMU's own record mode already has `blkreplay` and `filter-replay`, which must
/// not be duplicated.
#[test]
fn accepts_qemu_record_replay_options() {
    let plan = plan_x86("-icount shift=7,rr=record,rrfile=old.log,rrsnapshot=init -drive file=d.qcow2,if=none,snapshot=on,id=below \
                   -drive driver=blkreplay,if=none,image=below,id=disk -device ide-hd,drive=disk \
                   -netdev user,id=n -device rtl8139,netdev=n -object filter-replay,id=f,netdev=n")
    .unwrap();
    let line = plan.arguments.join(" ");
    assert!(
        line.contains("cache=unsafe,id=disk-image -drive driver=blkreplay,if=none,image=disk-image,id=disk"),
        "{line}"
    );
    assert!(
        !line.contains("below") && !line.contains("old.log") && line.matches("filter-replay").count() == 1,
        "{line}"
    );
    assert_eq!((plan.icount.as_str(), plan.disks.len()), ("shift=7,sleep=on", 1));
}

/// Forwarded ports, monitors and log files apply while recording, but are not stored in the recording.
#[test]
fn host_only_options_are_not_stored() {
    let plan = plan_x86("-netdev user,id=n,hostfwd=tcp::2222-:22 -device e1000,netdev=n -monitor unix:m,server,nowait \
                   -serial chardev:c -chardev socket,id=c,path=s,server=on,wait=off -qmp tcp:127.0.0.1:4444,server \
                   -pidfile p -d int -D log -serial tcp::1234,server")
    .unwrap();
    let recorded = plan.arguments.join(" ");
    let live = plan.live_arguments().join(" ");
    let here = std::env::current_dir().unwrap().display().to_string();
    for part in [
        "user,id=n,hostfwd=tcp::2222-:22".to_string(),
        format!("-monitor unix:{here}/m,server,nowait"),
        "-serial pipe:port0".into(),
        "-qmp tcp:127.0.0.1:4444,server".into(),
        format!("-pidfile {here}/p"),
        format!("-D {here}/log"),
        "-serial pipe:port1".into(),
    ] {
        assert!(live.contains(&part), "{part} is missing from {live}");
        assert!(!recorded.contains(&part), "{part} was stored in {recorded}");
    }
    for part in ["-netdev user,id=n ", "-monitor none", "-serial stdio", "-serial file:{scratch}/serial1"] {
        assert!(recorded.contains(part), "{part} is missing from {recorded}");
    }
}

/// Converts the command line `line` for the architecture `arch`, and returns the recorded arguments as one
/// string.
fn plan_for_arch(arch: &str, line: &str) -> String {
    let words: Vec<String> = line.split_whitespace().map(String::from).collect();
    plan(&words, Target { arch, ..X86 }).unwrap().arguments.join(" ")
}

#[test]
fn attaches_network_cards_to_their_netdev() {
    for (arch, line, card) in [
        ("x86_64", "-netdev user,id=n -net nic,netdev=n,model=pcnet", "-device pcnet,netdev=n "),
        ("x86_64", "-nic user,id=n,model=pcnet", "-device pcnet,netdev=n "),
        ("aarch64", "-M virt -nic user,id=n", "-device virtio-net-pci,netdev=n,tx=timer "),
        ("arm", "-M vexpress-a9 -nic user,id=n,mac=2:0:0:0:0:1", "-net nic,netdev=n,macaddr=2:0:0:0:0:1 "),
        ("s390x", "-nic user,id=n", "-global virtio-net-device.tx=timer -net nic,netdev=n "),
        ("aarch64", "-M virt -loadvm booted", "-net nic,netdev=heddle-net0 "),
    ] {
        let recorded = plan_for_arch(arch, line);
        assert!(recorded.contains(card) && recorded.matches("-netdev").count() == 1, "{line}: {recorded}");
    }
    let served = plan_x86("-nic user,tftp=boot").unwrap().live_arguments().join(" ");
    assert!(served.contains(&format!("tftp={}", absolute("boot"))), "{served}");
}

#[test]
fn preserves_guest_visible_drive_properties() {
    assert!(
        plan_for_arch("x86_64", "-drive file=d,if=virtio,readonly=on,id=d")
            .contains("image=d-image,id=d,readonly=on")
    );
    for ide in ["-drive file=d,readonly=on", "-device ide-hd,drive=d -drive file=d,if=none,id=d,readonly=on"]
    {
        assert!(!plan_for_arch("x86_64", ide).contains("readonly"), "{ide}");
    }
    let over = |upper| {
        plan_for_arch("x86_64", &format!("-drive file=d,if=none,id=a -drive driver=blkreplay,image=a{upper}"))
    };
    assert!(over(",if=virtio,id=b").contains("-device virtio-blk-pci,drive=b"));
    assert!(over("").contains("-device ide-hd,drive=a,"));
    assert!(
        plan_for_arch("x86_64", "-drive file=f,if=pflash,readonly=on,index=1").contains("readonly=on,unit=1")
    );
}

#[test]
fn warns_about_mips_timer_hang() {
    let has_warning = |version| {
        plan(&[], Target { arch: "mips64el", version, ..X86 }).unwrap().notes.contains(&MIPS_TIMER.into())
    };
    assert!(has_warning("7.2.0") && !has_warning("10.0.0"));
}

#[test]
fn attaches_drives_to_default_bus_of_board() {
    assert!(plan_for_arch("arm", "-M versatilepb -hda d").contains("blkreplay,if=scsi,"));
    assert!(plan_for_arch("x86_64", "-drive file=d").contains("ide-hd,drive=heddle-disk0,bus=ide.0,unit=0"));
    assert!(plan_for_arch("x86_64", "-hda c -drive file=d").contains("drive=heddle-disk1,bus=ide.0,unit=1"));
    assert!(plan_for_arch("x86_64", "-drive file=d,bus=1").contains("drive=heddle-disk0,bus=ide.1,unit=0"));
    assert!(plan_for_arch("aarch64", "-drive file=d -M virt").contains("virtio-blk-pci,drive="));
    assert!(plan_for_arch("x86_64", "-hdb d").contains("ide-hd,drive=heddle-disk0,bus=ide.0,unit=1"));
    assert!(plan_for_arch("x86_64", "-M q35 -hdb d").contains("ide-hd,drive=heddle-disk0,bus=ide.1,unit=0"));
    assert!(plan_for_arch("aarch64", "-M virt -hda d").contains("virtio-blk-pci,drive="));
    assert!(plan_for_arch("riscv64", "-M virt d").contains("virtio-blk-pci,drive="));
    assert!(plan_for_arch("aarch64", "-M raspi3b -drive file=d").contains("{disk:0},if=sd,"));
    assert!(!plan_for_arch("aarch64", "-M raspi3b -drive file=d,readonly=on").contains("readonly"));
    assert!(
        plan_for_arch("ppc64", "-drive file=d,index=2")
            .contains("blkreplay,if=scsi,image=heddle-disk0-image,id=heddle-disk0,index=2")
    );
    assert!(plan_for_arch("s390x", "-drive file=d").contains("virtio-blk-ccw,drive="));
    assert!(plan_for_arch("x86_64", "-fda f").contains("{disk:0},if=floppy,"));
    assert!(
        plan_for_arch("x86_64", "-pflash v").contains("file={disk:0},if=pflash,format=qcow2,cache=unsafe")
    );
    let old = plan_for_arch("x86_64", "-net nic,model=rtl8139,macaddr=52:54:00:00:00:01 -net user");
    assert!(old.contains("rtl8139,netdev=heddle-net0,mac=52:54:00:00:00:01"), "{old}");
}

/// A device that QEMU cannot replay is accepted with a warning, because the recording still replays up to the
/// guest's first use of the device. Strict mode rejects it.
#[test]
fn warns_about_devices_that_stop_replay() {
    let strict = |line: &str| {
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        plan(&words, Target { mode: PlanMode::Strict, ..X86 })
    };
    for (line, named, replacement) in [
        ("-device usb-ehci", "usb-ehci", "qemu-xhci"),
        ("-device ich9-usb-ehci2", "ich9-usb-ehci2", "qemu-xhci"),
        ("-usb -M q35", "-usb", "qemu-xhci"),
        ("-M pc-q35-7.2,usb=on", "-usb", "qemu-xhci"),
    ] {
        let is_clear =
            |text: &str| text.contains(named) && text.contains(&format!("use -device {replacement}"));
        let warnings = plan_x86(line).unwrap().warnings;
        assert!(matches!(&warnings[..], [warning] if is_clear(warning)), "{line}: {warnings:?}");
        assert!(is_clear(&strict(line).unwrap_err().to_string()), "{line}");
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        let stand_in = plan(&words, Target { mode: PlanMode::StandIn, ..X86 });
        assert!(is_clear(&stand_in.unwrap_err().to_string()), "{line}");
    }
    for line in [
        "-M pc -usb",
        "-M q35",
        "-M q35 -usb -M usb=off",
        "-device qemu-xhci",
        "-fda boot.img",
        "-device nvme,serial=1",
    ] {
        assert_eq!(strict(line).unwrap().warnings, Vec::<String>::new(), "{line}");
    }
}

/// Recordings that already have such a CPU must still open.
#[test]
fn drops_cpus_that_device_adds_on_request() {
    let target = Target { cpus: Cpus::AtMost(1), ..X86 };
    for device in [
        "qemu64-x86_64-cpu,socket-id=0,core-id=1,thread-id=0",
        "core-id=1,driver=max-s390x-cpu",
        "power9_v2.0-spapr-cpu-core,core-id=1",
    ] {
        let words = ["-machine", "pc,smp.cpus=1,smp.maxcpus=2", "-device", device].map(String::from);
        let adapted = plan(&words, target).unwrap();
        assert!(!adapted.arguments.iter().any(|argument| argument.contains("-cpu")), "{device}");
        assert!(adapted.notes.iter().any(|note| note.contains("because of --smp=1")), "{device}");
        for mode in [PlanMode::Strict, PlanMode::ExistingLog] {
            assert!(plan(&words, Target { mode, ..target }).is_err(), "{device}");
        }
    }
    check(&["-device", "qemu64-x86_64-cpu,core-id=1"].map(String::from)).unwrap();
}

/// When QEMU has already recorded a log with the command line, host-only options may be dropped, but the
/// machine must not change.
#[test]
fn existing_log_allows_dropping_only_host_options() {
    let recorded = |line: &str| {
        let words: Vec<String> = line.split_whitespace().map(String::from).collect();
        plan(&words, Target { mode: PlanMode::ExistingLog, ..X86 })
    };
    let planned = recorded("-snapshot -no-shutdown -display gtk -monitor stdio").unwrap();
    assert_eq!(planned.notes.len(), 4, "{:?}", planned.notes);
    for refused in ["-smp 2", "-cpu host"] {
        assert!(recorded(refused).is_err(), "{refused}");
    }
}

#[test]
fn expands_placeholders_and_isolates_networks() {
    let spec = |line: &str| QemuSpec {
        version: "7.2.22".into(),
        program: "qemu-system-x86_64".into(),
        package: None,
        machine_type: "pc-i440fx-7.2".into(),
        arguments: line.split_whitespace().map(String::from).collect(),
        files: vec![],
        firmware: vec![],
        disks: vec![],
        state: None,
        icount: "shift=auto,sleep=on".into(),
        roles: heddle_proto::qemu::RoleSource::Tap,
        memory_bytes: 1 << 20,
    };
    let good =
        plan_x86("-M q35 -kernel k -initrd i -drive file=d,if=virtio -serial file:x -nic user -append a=/b")
            .unwrap();
    check(&spec(&good.arguments.join(" ")).arguments).unwrap();
    let files = [PathBuf::from("/s/f0")];
    let line =
        arguments(&spec("-kernel {file:0} -serial file:{scratch}/s"), &files, &[], "/s".as_ref()).unwrap();
    assert_eq!(line, ["-kernel", "/s/f0", "-serial", "file:/s/s"]);
    assert!(arguments(&spec("-kernel {file:1}"), &files, &[], "/s".as_ref()).is_err());
    // A replay's network is isolated from the host, regardless of the recorded `restrict` value.
    let line = "-netdev user,restrict=off,id=n -device e1000,netdev=n";
    let line = isolated(line.split_whitespace().map(String::from).collect());
    assert_eq!(line, ["-netdev", "user,id=n,restrict=on", "-device", "e1000,netdev=n"]);
}

#[test]
fn pseries_has_usb_only_on_request() {
    let is_off = |line: &str, manner| {
        let line = Vec::from_iter(line.split(' ').map(String::from));
        plan(&line, Target { arch: "ppc64", mode: manner, ..X86 })
            .unwrap()
            .arguments
            .contains(&"usb=off".into())
    };
    assert!(
        is_off("-nographic", PlanMode::Adaptive)
            && is_off("-M pseries-7.2 -append nousb", PlanMode::Adaptive)
    );
    assert!(!is_off("-nographic", PlanMode::ExistingLog));
    for line in [
        "-usb",
        "-M pseries,usb=on",
        "-device usb-tablet",
        "-vnc :0",
        "-loadvm booted",
        "-vga none",
        "-M mac99",
    ] {
        assert!(!is_off(line, PlanMode::Adaptive), "{line}");
    }
}

#[test]
fn options_that_a_build_lacks_are_refused_and_never_added() {
    let missing_options = &["-netdev user".to_string(), "-no-hpet".into()];
    let plan_in = |mode, line: &str| {
        let words = Vec::from_iter(line.split_whitespace().map(String::from));
        let planned = plan(&words, Target { missing_options, mode, ..X86 });
        planned.map(|plan| plan.arguments.join(" ")).map_err(|refusals| refusals.to_string())
    };
    assert!(plan_in(PlanMode::Adaptive, "").unwrap().contains("-nic none"));
    let kept = plan_in(PlanMode::StandIn, "-no-acpi").unwrap();
    assert!(kept.contains("-no-acpi") && !kept.contains("-nic") && !kept.contains("-netdev"), "{kept}");
    assert!(plan_in(PlanMode::Adaptive, "-nic user").unwrap_err().contains("--enable-slirp"));
    assert!(plan_in(PlanMode::Adaptive, "-no-hpet").unwrap_err().contains("use -machine hpet=off"));
}
