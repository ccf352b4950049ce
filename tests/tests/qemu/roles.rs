//! Tests that a replay passes each checkpoint on its recorded thread, and what it reports if QEMU does not allow that.

use heddle_node::qemu::install::discovery::offered;
use heddle_proto::{Body, CheckpointKind, Event, RecordingId, Role};
use heddle_qemu::feed::is_action;
use heddle_qemu::roles::is_pinned;
use heddle_tests::{CommandOutput, Processes, copy, is_installed, qemu_path, run, skip};
use std::process::Command;
use tempfile::TempDir;

const COMPILER: &str = "arm-linux-gnueabihf-gcc";
const MACHINE: &str = "-M vexpress-a9,secure=off -m 16 -icount shift=3 -display none -nic none -kernel guest";
const WARP: Body = Body::Checkpoint(CheckpointKind::ClockWarpStart);

/// A library that gives the CPU queued work during two of three timers, as the main loop of a busy host does. The CPU then does
/// not count as idle, so the timer leaves the next clock warp to the main loop.
const BUSY_CPU: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <unistd.h>
void *qemu_get_cpu(int), async_run_on_cpu(void *, void (*)(void), void *);
enum { VIRTUAL_TIMER = 34 };
static void nothing(void) {}
int putc(int byte, FILE *file) {
    static int (*next)(int, FILE *), timers;
    if (!next) next = dlsym(RTLD_NEXT, "putc");
    if (byte == VIRTUAL_TIMER && gettid() != getpid() && timers++ % 3) async_run_on_cpu(qemu_get_cpu(0), nothing, 0);
    return next(byte, file);
}
"#;

struct Site {
    processes: Processes,
    dir: TempDir,
}

impl Site {
    /// Builds the guest. The node also offers `plain/qemu-system-arm`, a QEMU in which the tap cannot find the replay's state.
    async fn new(is_periodic: bool) -> Option<Site> {
        if !is_installed(COMPILER) {
            skip(format!("{COMPILER} is not installed"));
            return None;
        }
        let dir = TempDir::new().unwrap();
        let qemu = qemu_path("arm");
        std::fs::write(dir.path().join("guest.S"), include_str!("roles/two_timers.S")).unwrap();
        let script = format!(
            r#"{COMPILER} -DPERIODIC={} -nostdlib -static -Wl,-n,-Ttext=0x60010000,--build-id=none guest.S -o guest
            cc -shared -fPIC -o busy.so -x c -
            printf '%s\n' '#!/bin/sh' "case \$* in *rr=record*) export LD_PRELOAD=\"$PWD/busy.so \$LD_PRELOAD\"; esac" \
                'exec {qemu} "$@"' >qemu-system-arm
            mkdir plain; LC_ALL=C sed s/replay_state/REPLAY_STATE/g {qemu} >plain/qemu-system-arm
            chmod +x qemu-system-arm plain/*"#,
            u8::from(is_periodic)
        );
        run(Command::new("sh").current_dir(&dir).args(["-ec", &script]), BUSY_CPU.as_bytes()).expect(0);
        let programs = vec![qemu.into(), dir.path().join("plain/qemu-system-arm")];
        Some(Site { processes: Processes::with_qemu(1, 10_000, programs).await, dir })
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.processes.command().current_dir(&self.dir).args(line.split_whitespace()), b"")
    }

    /// Records the guest under the name `guest`, and returns its events.
    async fn record(&self, options: &str) -> Vec<Event> {
        let line = format!("record qemu -o json --name guest {options} -- ./qemu-system-arm {MACHINE}");
        let id: RecordingId =
            serde_json::from_value(self.heddle(&line).expect(0).json()["id"].clone()).unwrap();
        heddle_store::log::read_all(&self.processes.client.store, id).await.unwrap()
    }

    /// Checks that the recording is unreplayable if its event `at` has the other role.
    async fn assert_detects_other_role(&self, events: &[Event], at: usize, against: &str) {
        let mut events = events.to_vec();
        events[at].role = events[at].role.other();
        let row = self.processes.row("guest").await.unwrap();
        let id = copy(&self.processes.client.store, &row, "changed", &events, |event| event).await;
        let output =
            self.heddle(&format!("replay {id} {against}")).expect(if against.is_empty() { 3 } else { 6 });
        let text = output.out + &output.err;
        assert!(text.contains(&format!("wrong role at icount {}, event {at})", events[at].icount)), "{text}");
    }
}

/// Returns the indexes of the timers' checkpoints directly after which `role` started a clock warp.
fn timers_before_warps(events: &[Event], role: Role) -> Vec<usize> {
    let is_wanted = |at: &usize| {
        let timer = &events[*at];
        let next = events[at + 1..].iter().find(|event| !is_action(event));
        timer.body == Body::Checkpoint(CheckpointKind::ClockVirtual)
            && next.is_some_and(|warp| (&warp.body, warp.role, warp.icount) == (&WARP, role, timer.icount))
    };
    (0..events.len()).filter(is_wanted).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn timer_cannot_take_the_warp_of_the_main_loop() {
    let Some(site) = Site::new(false).await else { return };
    for options in ["--verify", "--verify --smp 2"] {
        let events = site.record(options).await;
        assert_ne!(timers_before_warps(&events, Role::Iothread), [0; 0]);
        site.heddle("index guest --snapshots 3").expect(0);
        for spans in [1, 4] {
            let report = site.heddle(&format!("replay guest --spans {spans} -o json")).expect(0).json();
            assert_eq!(report["spans"].as_array().unwrap().len(), spans, "{report}");
            assert!(report["reason"].is_null() && report["role_mismatches"] == 0, "{report}");
            for role in [Role::Vcpu, Role::Iothread] {
                let recorded = events.iter().filter(|event| event.body == WARP && event.role == role).count();
                assert_eq!(report["checkpoints"]["ClockWarpStart"][role.to_string()], recorded, "{report}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_unenforced_warp_may_match_on_the_wrong_thread() {
    let Some(site) = Site::new(true).await else { return };
    let events = site.record("").await;
    let plain = offered(&[site.dir.path().join("plain/qemu-system-arm")]).0.remove(0).name;
    let against = format!("--against {plain}");

    let report = site.heddle(&format!("replay guest {against} -o json --junit report.xml")).expect(0).json();
    let stolen = report["role_mismatches"].as_u64().unwrap();
    assert!(stolen > 0, "{report}");
    let words = format!("thread roles were only checked, not enforced ({stolen} on the wrong thread)");
    assert_eq!(report["reason"], words);
    for text in [
        std::fs::read_to_string(site.dir.path().join("report.xml")).unwrap(),
        site.heddle(&format!("replay guest {against}")).expect(0).out,
    ] {
        assert!(text.contains(&words), "{text}");
    }
    let row = site.processes.row("guest").await.unwrap();
    copy(&site.processes.client.store, &row, "guest", &events, |event| event).await;
    let batch = site.heddle(&format!("replay -l name=guest {against}")).expect(0).out;
    let total = words.replace(&stolen.to_string(), &(2 * stolen).to_string());
    assert!(batch.contains(&format!("guest and 1 more: match: {total}")), "{batch}");

    // The vCPU thread never asks for a warp that follows another event of the main loop.
    let warp = (1..).find(|at| events[*at].body == WARP && events[at - 1].role == Role::Iothread).unwrap();
    let end = row.snapshots[0].event as usize;
    let last = events[..end].iter().rposition(|event| is_pinned(&event.body)).unwrap();
    site.assert_detects_other_role(&events, warp, "").await;
    site.assert_detects_other_role(&events, last, "").await;
    let timer = timers_before_warps(&events, Role::Vcpu)[0];
    for at in [warp, timer] {
        site.assert_detects_other_role(&events, at, &against).await;
    }
}
