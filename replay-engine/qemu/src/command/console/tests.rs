//! Tests the stored form and the live form of character devices.

use super::*;
use crate::command::allowlist::check;
use crate::command::{Address, Plan, Refusals, Target, plan};

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(String::from).collect()
}

fn plan_in(mode: PlanMode, line: &str) -> Result<Plan, Refusals> {
    plan(&words(line), Target { mode, ..Target::new("7.2.0", "riscv64") })
}

fn stand_in(line: &str) -> Plan {
    plan_in(PlanMode::StandIn, line).unwrap()
}

#[test]
fn stand_in_uses_standard_input_as_qemu_does() {
    use PortKind::{Board, Hmp, Qmp};
    for (line, stdin, escape, kinds) in [
        ("-nographic", StdinUse::WithoutSignals, Some(1), &[Hmp, Board][..]),
        ("-nographic -echr 0x14", StdinUse::WithoutSignals, Some(0x14), &[Hmp, Board]),
        ("-nographic -monitor none", StdinUse::WithSignals, None, &[Board]),
        ("-nographic -serial null", StdinUse::WithSignals, None, &[Qmp]),
        ("-nographic -nodefaults", StdinUse::Unused, None, &[]),
        ("-nographic -serial mon:stdio", StdinUse::WithoutSignals, Some(1), &[Hmp, Board]),
        ("-serial stdio", StdinUse::WithSignals, None, &[Board]),
        ("-semihosting", StdinUse::Cooked, None, &[]),
        ("-semihosting -daemonize", StdinUse::Unused, None, &[]),
        ("-semihosting -serial stdio", StdinUse::WithSignals, None, &[Board]),
        ("-qmp stdio", StdinUse::WithSignals, None, &[Qmp]),
        (
            "-chardev stdio,id=c,mux=on -serial chardev:c -mon c",
            StdinUse::WithSignals,
            Some(1),
            &[Hmp, Board],
        ),
        ("-chardev stdio,id=c,signal=off -serial chardev:c", StdinUse::WithoutSignals, None, &[Board]),
    ] {
        let plan = stand_in(line);
        let channel = plan.channels.first();
        let found: Vec<_> = channel.iter().flat_map(|channel| &channel.ports).map(|port| port.kind).collect();
        let key = channel.and_then(|channel| channel.escape);
        assert_eq!((plan.stdin, key, &found[..]), (stdin, escape, kinds), "{line}");
    }
}

#[test]
fn record_has_no_escape_keys_on_the_terminal() {
    for line in ["-nographic", "-serial mon:stdio", "-chardev stdio,id=c,mux=on -serial chardev:c -mon c"] {
        let plan = plan_in(PlanMode::Adaptive, line).unwrap();
        assert!(matches!(&plan.channels[..], [Channel { escape: None, .. }]), "{line}");
        assert_eq!(plan.live_arguments(), plan.arguments, "{line}");
    }
}

#[test]
fn paused_start_needs_a_monitor_that_takes_commands() {
    for (line, is_accepted) in [
        ("-S", false),
        ("-S -monitor mon:stdio", false),
        ("-S -monitor file:/l", false),
        ("-S -chardev stdio,id=c,mux=on -serial chardev:c -mon c", false),
        ("-S -serial mon:unix:s,server,nowait", true),
        ("-S -qmp unix:s,server,nowait", true),
    ] {
        assert_eq!(plan_in(PlanMode::Adaptive, line).is_ok(), is_accepted, "{line}");
    }
}

#[test]
fn stores_no_host_connection() {
    for (line, stored, live) in [
        ("-serial mon:pipe:p", "-serial stdio", "-serial pipe:port1"),
        (
            "-serial file:/l -serial pty",
            "-serial file:{scratch}/serial0 -serial file:{scratch}/serial1",
            "file:/l",
        ),
        ("-debugcon file:/l", "-debugcon file:{scratch}/debugcon0", "-debugcon file:/l"),
        ("-parallel unix:s,server", "-parallel file:{scratch}/parallel0", "file,id=heddle-gate"),
        ("-chardev testdev,id=t -device virtconsole,chardev=t", "-chardev testdev,id=t", "testdev,id=t"),
        ("-chardev id=n,backend=null -device virtconsole,chardev=n", "-chardev null,id=n", "null,id=n"),
        ("-chardev pty,id=c -device virtconsole,chardev=c", "-chardev stdio,id=c", "pipe,id=c,path=virtio-c"),
        (
            "-chardev file,id=d,path=/l -device isa-debugcon,chardev=d",
            "-chardev file,id=d,path={scratch}/chardev0",
            "-chardev file,id=d,path=/l",
        ),
        (
            "-chardev stdio,id=c,mux=on -device isa-serial,chardev=c -device isa-debugcon,chardev=c",
            "chardev=heddle-c-1 -chardev stdio,id=c -chardev file,id=heddle-c-1,path={scratch}/console,append=on",
            "-chardev pipe,id=heddle-c-1,path=port1",
        ),
    ] {
        let plan = stand_in(line);
        assert!(plan.arguments.join(" ").contains(stored), "{line}: {:?}", plan.arguments);
        assert!(plan.live_arguments().join(" ").contains(live), "{line}: {:?}", plan.live_arguments());
        assert_eq!(chardevs_to_register(&plan.arguments), chardevs_to_register(&plan.live_arguments()));
    }
}

#[test]
fn recognizes_paths_of_standard_output() {
    for (line, copies) in [
        ("-serial mon:file:/dev/stdout", 1),
        ("-serial mon:file:/dev/fd/10", 0),
        ("-chardev pty,id=c,logfile=/dev/fd/1 -serial chardev:c", 1),
        ("-chardev stdio,id=c,logfile=/proc/self/fd/1 -serial chardev:c", 2),
    ] {
        assert_eq!(stand_in(line).channels[0].stdout_copies(), copies, "{line}");
    }
    // QEMU opens these itself, and so reaches its own streams.
    assert!(stand_in("-serial file:/dev/stdout -debugcon file:/dev/stderr").channels.is_empty());
}

#[test]
fn parses_socket_forms() {
    let socket = |address, is_server, waits, is_telnet| Socket { address, is_server, waits, is_telnet };
    let tcp = |host: &str| Address::Tcp(host.into(), 44);
    for (line, expected) in [
        ("-serial tcp::44,server", socket(tcp(""), true, true, false)),
        (
            "-serial mon:telnet:localhost:44,server,nowait,nodelay",
            socket(tcp("localhost"), true, false, true),
        ),
        ("-serial mon:tcp::44,server,ipv4=on", socket(tcp("0.0.0.0"), true, true, false)),
        ("-serial mon:tcp:localhost:44,ipv4", socket(tcp("127.0.0.1"), false, false, false)),
        ("-chardev socket,id=c,fd=7 -serial chardev:c", socket(Address::Inherited(7), false, false, false)),
        ("-serial unix:a,,b", socket(Address::Unix("a,b".into()), false, false, false)),
        (
            "-chardev socket,id=c,host=::1,port=44,server=on,wait=off -serial chardev:c",
            socket(tcp("::1"), true, false, false),
        ),
    ] {
        assert_eq!(stand_in(line).channels[0].backend, Backend::Socket(expected), "{line}");
    }
}

#[test]
fn rejects_devices_that_would_not_replay() {
    for (line, reason) in [
        ("-serial mon:udp::44", "not multiplexed"),
        ("-chardev socket,id=c,path=s,reconnect=1 -device virtserialport,chardev=c", "not multiplexed"),
        ("-parallel /dev/parport0", "not multiplexed"),
        ("-chardev pty,id=c -device usb-braille,chardev=c", "only on these devices"),
        ("-serial chardev:c", "no character device"),
        ("-serial mon:file:/dev/stderr", "standard stream"),
        ("-serial pipe:/dev/stdout", "standard stream"),
        ("-chardev pty,id=c,logfile=/proc/self/fd/2 -serial chardev:c", "standard stream"),
        ("-chardev file,id=c,path=/l,input-path=/dev/stdin -serial chardev:c", "standard stream"),
        ("-chardev pty,id=c -serial chardev:c -mon c", "mux=on"),
        ("-nographic -debugcon stdio", "already used by -nographic"),
    ] {
        let refused = plan_in(PlanMode::StandIn, line).unwrap_err();
        assert!(matches!(&refused.0[..], [one] if one.reason.contains(reason)), "{line}: {refused}");
    }
    assert!(plan_in(PlanMode::ExistingLog, "-chardev pty,id=c -device virtconsole,chardev=c").is_err());
}

#[test]
fn allowlist_rejects_host_connections() {
    for line in [
        "-debugcon file:x",
        "-parallel /dev/parport0",
        "-debugcon file:{scratch}/debugcon0/../../x",
        "-serial chardev:heddle-qmp",
        "-device isa-serial,chardev=heddle-qmp",
        "-device usb-braille,chardev=c",
        "-global isa-serial.chardev=c",
        "-chardev stdio,id=c,mux=on",
        "-chardev file,id=c,path={scratch}/log",
        "-chardev file,id=c,path={scratch}/chardev0,input-path=x",
        "-chardev pipe,id=c,path={scratch}/chardev0",
    ] {
        assert!(check(&words(line)).is_err(), "{line}");
    }
}

#[test]
fn multiplexer_on_another_backend_is_recorded_with_a_warning() {
    let line = "-chardev socket,id=c,path=/s,reconnect=1,mux=on -serial chardev:c -serial chardev:c -mon c";
    let planned = plan_in(PlanMode::Adaptive, line).unwrap();
    assert!(planned.warnings[0].ends_with(UNLOGGED_MUX), "{:?}", planned.warnings);
    let live = planned.live_arguments().join(" ");
    assert!(live.contains("-serial chardev:c -serial chardev:c") && live.contains("mux=on -mon c"), "{live}");
    check(&planned.arguments).unwrap();
    assert!(plan_in(PlanMode::StandIn, line).is_err());
}
