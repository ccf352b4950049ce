//! Checks `state --tasks` on Linux against what the threads of `hang.c` print, and against drgn.

use super::Boot;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub const SOURCE: &str = include_str!("hang.c");

/// Prints the id of each task, and the code addresses of its frames in the kernel.
const BACKTRACES: &str = "
from itertools import takewhile
for task in [*for_each_task(), *(idle_task(cpu) for cpu in for_each_online_cpu())]:
    frames = [frame for frame in prog.stack_trace(task) if not frame.is_inline]
    print(hex(task.value_()), *takewhile(lambda pc: len(pc) == 18, (hex(frame.pc) for frame in frames)))";

impl Boot {
    pub(super) fn check_hang(&self) {
        let state = self.heddle("state boot --tasks").expect(0).json();
        let tasks = state["tasks"].as_array().unwrap();
        let printed = self.printed("@hang ");
        let thread = |name: &str| {
            let words = printed.iter().find(|words| words[0] == name).unwrap();
            let task = tasks.iter().find(|task| task["tid"] == words[1].parse::<u32>().unwrap()).unwrap();
            assert_eq!([&task["name"], &task["process"], &task["state"]], [name, "hang", "waiting"]);
            (task, words[2])
        };
        for (name, variable, holder) in [
            ("left", None, Some("right")),
            ("right", Some("accounts[1].lock"), Some("left")),
            ("orphan", Some("abandoned"), None),
            ("timed", None, Some("right")),
            ("up", Some("inheriting[1]"), Some("down")),
            ("down", Some("inheriting[0]"), Some("up")),
        ] {
            let (task, address) = thread(name);
            let mutex = &task["mutex"];
            assert_eq!(
                json!([mutex["address"], mutex["name"], mutex["holder"]["name"]]),
                json!([address, variable, holder])
            );
            assert_eq!(task["calls"][0]["function"], "futex");
        }
        let line = SOURCE.lines().position(|line| line.contains("lock(second)")).unwrap() + 1;
        let frames = thread("left").0["backtrace"].as_array().unwrap();
        assert!(frames.iter().any(|frame| frame["line"] == line), "{frames:?}");
        assert!(frames.iter().any(|frame| frame["module"] == "libc.so.6"), "{frames:?}");
        assert!(thread("hang").0["mutex"].is_null());

        let idle = tasks.iter().find(|task| task["pid"] == 0).unwrap();
        let print = format!("state boot --at {} --print accounts[0].count", idle["last_ran"]);
        assert_eq!(self.heddle(&print).expect(0).json()["values"]["accounts[0].count"], "<unmapped>");

        let mut readers = ["reader-a", "reader-b"].map(thread);
        readers.sort_by_key(|(task, _)| !task["mutex"].is_null());
        assert_eq!(readers[1].0["mutex"]["holder"]["tid"], readers[0].0["tid"]);
        for (task, buffer) in readers {
            assert_eq!(task["calls"][0]["values"], json!({"fd": 3, "buf": buffer, "count": 1}));
        }
        let names =
            |cycle: &Value| json!(Vec::from_iter(cycle.as_array().unwrap().iter().map(|task| &task["name"])));
        let cycles = Vec::from_iter(state["cycles"].as_array().unwrap().iter().map(names));
        assert_eq!(cycles, [json!(["left", "right"]), json!(["up", "down"])]);
        assert!(tasks.iter().all(|task| task["name"] != "movable" && task["last_ran"].is_u64()), "{tasks:?}");
    }

    /// Compares the frames of all tasks with drgn's. The two differ only in where they stop within `__schedule`.
    pub(super) fn check_backtraces(&self) {
        let at = self.query("syscalls reboot")[0]["icount"].to_string();
        let state = self.heddle(&format!("state boot --at {at} --tasks")).expect(0).json();
        let describe = |task: &Value| {
            let frames =
                task["backtrace"].as_array().unwrap().iter().map(|frame| frame["pc"].as_str().unwrap());
            let callers = frames.take_while(|pc| pc.len() == 18).skip(1).map(String::from);
            (task["address"].as_str().unwrap().to_string(), Vec::from_iter(callers))
        };
        let own = BTreeMap::from_iter(state["tasks"].as_array().unwrap().iter().map(describe));
        let listed = self.drgn(&at, BACKTRACES);
        let expected = BTreeMap::from_iter(listed.lines().map(|line| {
            let words = Vec::from_iter(line.split(' ').map(String::from));
            (words[0].clone(), words[2..].to_vec())
        }));
        assert!(own.len() > 20);
        assert_eq!(own, expected);
    }
}
