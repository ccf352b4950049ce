//! Generates the table of tested devices.

use crate::tree::read;
use heddle_qemu::command::TESTED_DEVICES;

pub const PAGE: &str = "docs/qemu-machines.md";
const HEAD: &str = "| Type | Replay from snapshots | Replay only from power-on |\n|---|---|---|\n";

/// Returns the page with a current table.
pub fn page() -> String {
    let page = read(PAGE);
    let (before, table) = page.split_once(HEAD).unwrap();
    let (_, after) = table.split_once("\n\n").unwrap();
    let rows = TESTED_DEVICES.map(|devices| {
        let lists = [devices.from_snapshots, devices.from_power_on].map(|names| names.replace(' ', ", "));
        format!("| {} | {} |\n", devices.title, lists.join(" | "))
    });
    format!("{before}{HEAD}{}\n{after}", rows.concat())
}
