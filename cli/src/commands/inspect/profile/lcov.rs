//! Formats the line and function counts of a profile as an lcov tracefile.

use crate::output::plain;
use heddle_proto::query::profile::Profile;
use std::collections::{BTreeMap, HashMap};

/// Returns the tracefile.
pub(super) fn report(profile: &Profile) -> String {
    let mut calls = vec![0; profile.functions.len()];
    profile.stacks.iter().for_each(|stack| calls[stack.function as usize] += stack.calls);
    // The line and the calls of each function, by file and name.
    let mut functions: HashMap<&str, BTreeMap<&str, (u32, u64)>> = HashMap::new();
    for (function, calls) in profile.functions.iter().zip(calls) {
        if let (Some(name), Some(file), Some(line)) = (&function.name, &function.file, function.line) {
            // The function in which the guest starts has run without a call.
            functions.entry(file).or_default().entry(name).or_insert((line, 0)).1 +=
                calls.max(function.first_icount.is_some().into());
        }
    }
    let mut text = String::new();
    for (file, lines) in &profile.lines {
        let functions = functions.remove(file.as_str()).unwrap_or_default();
        text += &format!("SF:{}\n", plain(file));
        for (name, (line, calls)) in &functions {
            // A comma ends the name, but occurs in C++ signatures.
            let name = plain(name).replace(',', ";");
            text += &format!("FN:{line},{name}\nFNDA:{calls},{name}\n");
        }
        let called = functions.values().filter(|(_, calls)| *calls > 0).count();
        text += &format!("FNF:{}\nFNH:{called}\n", functions.len());
        // A line can be entered in the middle of its statement.
        let counts = Vec::from_iter(
            lines.iter().map(|(line, counts)| (line, counts.count.max(counts.first_icount.is_some().into()))),
        );
        text.extend(counts.iter().map(|(line, count)| format!("DA:{line},{count}\n")));
        let executed = counts.iter().filter(|(_, count)| *count > 0).count();
        text += &format!("LF:{}\nLH:{executed}\nend_of_record\n", counts.len());
    }
    text
}
