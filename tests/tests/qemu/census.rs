//! Runs a seeded sample of the census of `heddle bench soak`, with every board on every version of QEMU.

use heddle_tests::{is_full, program, root, run};
use std::process::Command;

#[test]
fn sample_of_the_census_matches() {
    let boots = if is_full() { 84 } else { 21 };
    let line = format!(
        "bench soak --part census --seed 0 --boots {boots} --load 0 --qemu target/qemu10 --qemu target/qemu11 \
         --failures target/census-failures -o json"
    );
    let rows =
        &run(Command::new(program()).current_dir(root()).args(line.split(' ')), b"").expect(0).json()["rows"];
    assert_eq!(rows[0]["ours"], f64::from(boots), "{rows}");
    assert!(rows[2]["ours"] == 0.0 && rows[2]["peer_value"].as_f64() > Some(0.0), "{rows}");
}
