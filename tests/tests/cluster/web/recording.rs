//! Compares the timeline and the moments of a recording with the emulator's own clock, binutils and the command line.

use super::{PUBLIC_URL, Site, text};
use heddle_tests::assembler::Assembler;
use heddle_tests::run;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

/// In each of eight rounds, the guest computes, sleeps for 150 ms, stores the round's number and prints it. That is long enough for
/// QEMU to adjust the shift on both threads.
const GUEST: &str = r#".text
    .globl _start
    .type _start, @function
    _start: li sp, 0x80100000
        li t0, 0x80
        csrw mie, t0
        li s0, 0
    1:  jal compute
        jal sleep
        addi s0, s0, 1
        lla t0, round
    store: sw s0, 0(t0)
        li t1, 0x10000000
        addi t2, s0, '0'
        sb t2, 0(t1)
        li t2, '\n'
        sb t2, 0(t1)
        li t0, 8
        bne s0, t0, 1b
        li t0, 0x100000
        li t1, 0x5555
        sw t1, 0(t0)
    2:  j 2b
    .size _start, . - _start
    .type compute, @function
    compute: li t0, 1000000
    1:  addi t0, t0, -1
        bnez t0, 1b
        ret
    .size compute, . - compute
    .type sleep, @function
    sleep: li t0, 0x200bff8
        ld t1, 0(t0)
        li t2, 1500000
        add t1, t1, t2
        li t0, 0x2004000
        sd t1, 0(t0)
        wfi
        ret
    .size sleep, . - sleep
    .data
    .type round, @object
    round: .word 0
    .size round, 4
"#;

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("{value} is not a list"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recording_looks_the_same_as_to_other_tools() {
    let Some(assembler) = Assembler::new() else { return };
    let options = ["-g", "-Wl,-n,-Ttext=0x80000000,--no-relax,--build-id=none,--no-warn-rwx-segments"];
    let elf = assembler.link("guest.elf", &options, GUEST);
    let site = Site::start().await;
    let qemu =
        format!("-- qemu-system-riscv64 -M virt -m 16 -nographic -bios none -kernel {}", elf.display());
    for (name, line) in [
        ("builtin", format!("builtin --name builtin --memory 4M --bios {}", elf.display())),
        ("auto", format!("qemu --name auto {qemu}")),
        ("fixed", format!("qemu --name fixed {qemu} -icount shift=2")),
    ] {
        site.heddle(&format!("record {line}")).expect(0);
        let writes = site.heddle(&format!("query {name} writes round -o name")).expect(0).out;
        let writes = Vec::from_iter(writes.lines().map(|line| line.parse().unwrap()));
        let page = Page { site: &site, name, id: site.id(name), writes };
        page.check_times();
        page.check_export();
        if name != "fixed" {
            page.check_moment(&elf);
        }
    }
    // This QEMU cannot restore the guest's timer, so it must answer from power-on.
    site.heddle("index auto --snapshots 2").expect(0);
    let id = site.id("auto");
    assert_eq!(site.answer(&format!("recordings/{id}/last-write?memory=round"))["value"], "0x8");
    commands_link_to_pages(&site);
    site.cluster.stop().await;
}

/// One recording, with the icount at which each round has stored its number.
struct Page<'a> {
    site: &'a Site,
    name: &'a str,
    id: String,
    writes: Vec<u64>,
}

impl Page<'_> {
    fn answer(&self, question: &str) -> Value {
        self.site.answer(&format!("recordings/{}/{question}", self.id))
    }

    fn heddle(&self, command: &str, options: &str) -> Value {
        self.site.heddle(&format!("{command} {} {options} -o json", self.name)).expect(0).json()
    }

    fn time(&self, icount: u64) -> u64 {
        number(&self.site.get(&format!("recordings/{}/time?at={icount}", self.id))[0])
    }

    /// A profile reads the emulator's clock, whereas the timeline is computed from the log.
    fn check_times(&self) {
        let after = self.writes[0];
        let before = self.writes[7];
        let graph = self.answer(&format!("profile?after={after}&before={before}"));
        assert!(number(&graph["idle_ns"]) > 1_000_000_000, "{graph}");
        let compute = list(&graph["flames"]).iter().find(|flame| flame["name"] == "compute").unwrap();
        assert_eq!((&compute["instructions"], &compute["calls"]), (&json!(7 * 2_000_003), &json!(7)));
        // On a busy host, two timers of `shift=auto` can expire together.
        if let Some(caveat) = self.answer("timeline")["caveat"].as_str() {
            return assert!(self.name == "auto" && caveat.contains("two of its timers"), "{caveat}");
        }
        let from = self.time(after);
        let to = self.time(before);
        assert_eq!(graph["guest_ns"], to - from, "{}", self.name);
        let points = self.answer(&format!("timeline?from={from}&to={to}"))["points"].clone();
        let idle = |point: Option<&Value>| number(&point.unwrap()[2]);
        assert_eq!(
            graph["idle_ns"],
            idle(list(&points).last()) - idle(list(&points).first()),
            "{}",
            self.name
        );
        let busy = self.writes[6] + 1000;
        let at = format!("--at {:.6}ms", self.time(busy) as f64 / 1e6);
        assert_eq!(self.heddle("state", &at)["icount"], busy, "{}: {at}", self.name);
    }

    fn check_moment(&self, elf: &Path) {
        let at = self.writes[2];
        let moment = self.answer(&format!("state?at={at}&memory=round"));
        let state = self.heddle("state", &format!("--at {at}"));
        assert_eq!(moment["memory"]["bytes"], "02000000");
        assert_eq!((&moment["pc"], &moment["backtrace"]), (&state["pc"], &state["backtrace"]));
        assert!(list(&moment["registers"]).contains(&json!(["s0", "0x3"])), "{moment}");
        let dump = run(Command::new("riscv64-unknown-elf-objdump").arg("-d").arg(elf), b"").expect(0).out;
        let addresses =
            dump.lines().filter_map(|line| Some(format!("0x{}", line.split_once(":\t")?.0.trim())));
        let addresses = Vec::from_iter(addresses);
        let pc = addresses.iter().position(|address| moment["pc"] == *address).unwrap();
        let listed = Vec::from_iter(list(&moment["code"]).iter().map(|line| text(&line["address"])));
        assert_eq!(listed, addresses[pc - 4..=pc + 4]);
        assert!(
            moment["code"][4]["is_next"] == true && text(&moment["code"][4]["text"]).starts_with("sw s0")
        );

        let mistyped = self.answer(&format!("state?at={at}&memory=rond"));
        assert!(
            text(&mistyped["memory_error"]).contains("rond") && mistyped["pc"] == state["pc"],
            "{mistyped}"
        );
        let hit = self.answer(&format!("last-write?memory=round&at={at}"));
        assert_eq!((&hit["icount"], &hit["value"]), (&json!(self.writes[1]), &json!("0x2")));
        let line = &self.answer("console")["lines"][2];
        assert!(line[1] == "3" && (at..at + 10).contains(&number(&line[0])), "{line}");
    }

    fn check_export(&self) {
        self.site.heddle(&format!("export {} --perfetto trace.json", self.name)).expect(0);
        let trace: Value =
            serde_json::from_slice(&std::fs::read(self.site.dir.path().join("trace.json")).unwrap()).unwrap();
        let track = |name: &str| {
            let is_named = |item: &&Value| item["name"] == "thread_name" && item["args"]["name"] == name;
            let tid = &list(&trace["traceEvents"]).iter().find(is_named).unwrap()["tid"];
            Vec::from_iter(
                list(&trace["traceEvents"]).iter().filter(|item| item["tid"] == *tid && item["ph"] != "M"),
            )
        };
        let events = self.heddle("events", "--from 0");
        let timeline = self.answer("timeline");
        for (role, lanes) in ["vcpu", "iothread"].into_iter().zip(list(&timeline["lanes"]).chunks(3)) {
            let own = list(&events).iter().filter(|event| event["role"] == role);
            let expected = Vec::from_iter(own.map(|event| (&event["event"], &event["kind"])));
            assert_eq!(
                Vec::from_iter(track(role).iter().map(|item| (&item["args"]["event"], &item["name"]))),
                expected
            );
            assert_eq!(
                lanes.iter().flat_map(|lane| list(&lane["counts"])).map(number).sum::<u64>(),
                expected.len() as u64
            );
        }
        let ns = |time: &Value| (time.as_f64().unwrap() * 1e3).round() as u64;
        let idle_ns: u64 = track("idle").iter().map(|item| ns(&item["dur"])).sum();
        assert_eq!(list(&timeline["points"]).last().unwrap()[2], idle_ns);
        let lines = track("console");
        assert_eq!(String::from_iter(lines.iter().map(|item| text(&item["name"]))), "12345678");
        let last = lines[7];
        assert_eq!(ns(&last["ts"]), self.time(number(&last["args"]["icount"])));
    }
}

fn commands_link_to_pages(site: &Site) {
    let heddle = |line: &str| site.heddle(&format!("--cluster {} --tls tls {line}", site.url));
    let id = site.id("builtin");
    let faulty = "--against +flip:1000:x5:3 --junit report.xml";
    let report = || std::fs::read_to_string(site.dir.path().join("report.xml")).unwrap();
    let url = text(&heddle(&format!("replay builtin {faulty} -o json")).expect(3).json()["url"]);
    assert!(
        url.starts_with(&format!("{PUBLIC_URL}/#/recordings/{id}?at=")) && report().contains(&url),
        "{url}"
    );

    let output = heddle(&format!("replay -l name=builtin --max-hunts 0 {faulty}")).expect(3).out;
    let pages = output.lines().filter_map(|line| line.trim().strip_prefix(PUBLIC_URL)?.strip_prefix("/#/"));
    let [finding, batch] = Vec::from_iter(pages)[..] else { panic!("{output}") };
    assert!(report().contains(&format!("{PUBLIC_URL}/#/{finding}")));
    assert_eq!(site.get(finding)["recording"]["id"], id);
    assert_eq!(site.get(batch)["batch"]["diverged"], 1);

    let failed = heddle("record builtin --name stopped --max-instructions 9 -o json").expect(8).json();
    assert_eq!(failed["url"], format!("{PUBLIC_URL}/#/recordings/{}?at=end", site.id("stopped")));
    let failure = &heddle("record builtin --repeat 1 --max-instructions 9 -o json").json()["failures"][0];
    assert_eq!(failure["url"], format!("{PUBLIC_URL}/#/recordings/{}?at=end", text(&failure["id"])));
}
