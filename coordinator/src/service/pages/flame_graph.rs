//! Lays out a profile as a flame graph of bounded size.

use heddle_proto::query::profile::Profile;
use serde::Serialize;
use std::collections::BTreeMap;

/// A box is left out if the profile has more than this many times its instructions.
const RESOLUTION: u64 = 10_000;
/// The maximum number of boxes. The widest ones are kept.
const FLAMES_MAX: usize = 10_000;

/// The boxes of a flame graph, and the totals of its profile.
#[derive(Serialize)]
pub struct FlameGraph {
    flames: Vec<Flame>,
    instructions: u64,
    guest_ns: u64,
    idle_ns: u64,
}

/// All calls of the functions with one name from one stack.
#[derive(Default, Serialize)]
struct Flame {
    name: String,
    source: Option<String>,
    depth: u32,
    /// The position of the left edge, in instructions.
    start: u64,
    /// The instructions of the function and its callees.
    instructions: u64,
    calls: u64,
}

impl FlameGraph {
    pub(super) fn new(profile: &Profile) -> FlameGraph {
        let instructions = profile.instructions();
        let totals = profile.totals();
        let mut callees = vec![vec![]; totals.len()];
        let mut roots = vec![];
        for (index, stack) in profile.stacks.iter().enumerate().rev() {
            match stack.caller.map(|caller| caller as usize) {
                _ if totals[index] == 0 => {}
                Some(caller) => callees[caller].push(index),
                None => roots.push(index),
            }
        }
        // Each entry has the stacks that are drawn side by side, with their depth and their left edge.
        let mut flames = vec![];
        let mut rows = vec![(roots, 0, 0)];
        while let Some((stacks, depth, mut start)) = rows.pop() {
            let mut by_name: BTreeMap<String, (Flame, Vec<usize>)> = BTreeMap::new();
            for index in stacks {
                let function = &profile.functions[profile.stacks[index].function as usize];
                let (flame, below) = by_name.entry(function.label()).or_default();
                flame.source =
                    function.file.as_ref().zip(function.line).map(|(file, line)| format!("{file}:{line}"));
                flame.instructions += totals[index];
                flame.calls += profile.stacks[index].calls;
                below.append(&mut callees[index]);
            }
            for (name, (flame, below)) in by_name {
                let width = flame.instructions;
                if width >= instructions / RESOLUTION {
                    flames.push(Flame { name, depth, start, ..flame });
                    rows.push((below, depth + 1, start));
                }
                start += width;
            }
        }
        flames.sort_by_key(|flame| (std::cmp::Reverse(flame.instructions), flame.depth));
        flames.truncate(FLAMES_MAX);
        flames.sort_by_key(|flame| (flame.start, flame.depth));
        FlameGraph { flames, instructions, guest_ns: profile.guest_ns, idle_ns: profile.idle_ns }
    }
}
