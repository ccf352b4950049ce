//! Tests guests whose requests reach QEMU's main loop together with a pause.

use heddle_tests::{CommandOutput, Embedded, run};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::Command;
use tempfile::TempDir;

const MACHINE: &str = "-M pc,hpet=off -m 16 -nodefaults -display none -bios g.rom -icount shift=4";

/// Firmware that runs a loop and resets the machine. After 1,000 resets, of which some are likely to meet a pause, it exits with 5.
const FIRMWARE: &str = "
.code16
    mov $100000,%ecx
1:  dec %ecx; jnz 1b
    incw 0x500; cmpw $1000,0x500; ja 3f
    mov $0xfe,%al; out %al,$0x64
2:  hlt; jmp 2b
3:  mov $2,%al; out %al,$0xf4; jmp 2b
.org 0xfff0
    ljmp $0xf000,$0
.org 0x10000
";

/// A library that pauses the guest where the main loop would run `stop`, if a shutdown is pending. A guest shuts down only once,
/// so a snapshot rarely meets that moment. The library starts the guest once Heddle has asked for its state, because Heddle pauses no guest
/// before that.
const UNLUCKY_PAUSE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
#include <sys/socket.h>
int qemu_shutdown_requested_get(void), vm_stop(int);
void main_loop_poll_add_notifier(void *), vm_start(void);
enum { PAUSED = 4 };
static _Atomic int queries, has_started;
ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    queries += !!memmem(message->msg_iov->iov_base, message->msg_iov->iov_len, "prelaunch", 9);
    return ((typeof(sendmsg) *)dlsym(RTLD_NEXT, "sendmsg"))(fd, message, flags);
}
static void polled(void *notifier, int *state) {
    if (queries && !has_started++) vm_start();
    if (*state && qemu_shutdown_requested_get()) vm_stop(PAUSED);
}
__attribute__((constructor)) static void start(void) {
    static void *notifier[3] = { polled };
    main_loop_poll_add_notifier(notifier);
}
"#;

struct Site {
    embedded: Embedded,
    dir: TempDir,
}

impl Site {
    fn new() -> Site {
        let site = Site { embedded: Embedded::default(), dir: TempDir::new().unwrap() };
        site.shell("as -o g.o; objcopy -O binary -j .text g.o g.rom", FIRMWARE);
        site
    }

    fn shell(&self, script: &str, input: &str) {
        run(Command::new("sh").current_dir(&self.dir).args(["-ec", script]), input.as_bytes()).expect(0);
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.embedded.command().current_dir(&self.dir).args(line.split_whitespace()), b"")
    }
}

#[test]
fn guest_that_resets_during_pauses_runs_to_its_end() {
    let site = Site::new();
    let qemu = format!("qemu-system-x86_64 {MACHINE} -device isa-debug-exit,iobase=0xf4");
    site.heddle(&format!("record qemu --name guest --snapshot-every 100K -- {qemu}")).expect(5);
    let report = site.heddle("replay guest --spans 8 -o json").expect(0).json();
    assert!(report["spans"].as_array().unwrap().len() > 1, "{report}");
}

#[test]
fn shutdown_during_a_pause_ends_the_recording() {
    let site = Site::new();
    site.shell("cc -shared -fPIC -o pause.so -x c -", UNLUCKY_PAUSE);
    let wrapper = format!(
        "#!/bin/sh\ncase $* in *rr=record*) export LD_PRELOAD=\"$LD_PRELOAD {}/pause.so\"; set -- \"$@\" -S; esac\n\
         exec qemu-system-x86_64 \"$@\"",
        site.dir.path().display()
    );
    site.shell("cat >qemu-system-x86_64; chmod +x qemu-system-x86_64", &wrapper);
    let recorded = site
        .heddle(&format!("record qemu --name guest -- ./qemu-system-x86_64 {MACHINE} -no-reboot"))
        .expect(0);
    assert!(
        recorded.err.contains("1 snapshot") && recorded.err.contains("reset the machine"),
        "{}",
        recorded.err
    );
    site.heddle("replay guest").expect(0);
}

#[test]
fn guest_that_a_user_resets_during_pauses_runs_to_its_end() {
    let site = Site::new();
    let socket = site.dir.path().join("qmp");
    let listener = UnixListener::bind(&socket).unwrap();
    let user = std::thread::spawn(move || {
        let (monitor, _) = listener.accept().unwrap();
        let mut lines = BufReader::new(&monitor).lines().map_while(Result::ok);
        let send = |command| writeln!(&monitor, r#"{{"execute": "{command}"}}"#).is_ok();
        send("qmp_capabilities");
        (0..10).take_while(|_| lines.any(|line| line.contains("STOP")) && send("system_reset")).count()
    });
    let qemu = format!(
        "qemu-system-x86_64 {MACHINE} -device isa-debug-exit,iobase=0xf4 -qmp unix:{}",
        socket.display()
    );
    site.heddle(&format!("record qemu --name guest --snapshot-every 100K -- {qemu}")).expect(5);
    assert!(user.join().unwrap() > 0);
    site.heddle("replay guest --spans 8").expect(0);
}
