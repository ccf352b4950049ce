//! Follows the pages that lead from an empty cluster to a regression replay, an archive and a hunt.

use crate::emulator_bugs::{FIRMWARE, Site, newer_qemu};
use crate::upgrades::RCR;
use heddle_node::qemu::install::uploaded::check_namespaces;
use heddle_tests::tutorial::{Step, Terminals, steps};
use heddle_tests::{root, skip};
use std::fs;
use std::os::unix::fs::symlink;

const MAKEFILE: &str = "test:\n\tfor t in hello rotate; do qemu-system-x86_64 -cpu max -nographic -no-reboot -bios $$t.bin; done\n";

/// Follows `page` in a directory with a suite of two guests. QEMU 10 is installed, and `build` has QEMU 11.
fn follow(page: &str, last_command: &str) {
    if let Err(error) = check_namespaces() {
        return skip(format_args!("{error:#}"));
    }
    let site = Site::new(newer_qemu(10, "x86_64"));
    let home = site.dir.path();
    for (name, code) in [("hello.bin", "mov $48, %al; print"), ("rotate.bin", RCR)] {
        site.assemble("", &FIRMWARE.replace("CODE", &format!("{code}; mov $10, %al; print")));
        fs::rename(home.join("guest.bin"), home.join(name)).unwrap();
    }
    fs::write(home.join("Makefile"), MAKEFILE).unwrap();
    let candidate = root().join("target/qemu11/root/usr/bin/qemu-system-x86_64");
    for (dir, program) in [("bin", &site.qemu), ("build", &candidate)] {
        fs::create_dir(home.join(dir)).unwrap();
        symlink(program, home.join(dir).join("qemu-system-x86_64")).unwrap();
    }
    // The new cluster of the drill must take its QEMU from the archive, which is a directory here.
    let text = fs::read_to_string(root().join(page)).unwrap();
    let text = text.replace("up --data ~/drill", "up --data ~/drill --qemu $(which qemu-system-arm)");
    let text = text.replace("s3://", &format!("file:{}/", home.display()));
    let steps = steps(&text);
    assert!(matches!(steps.last(), Some(Step::Run(command, _)) if command.contains(last_command)));
    let mut terminals = Terminals::new(home);
    for step in &steps {
        terminals.follow(step);
    }
}

#[test]
fn regression_page_works_as_written() {
    follow("docs/regression.md", "--against");
}

#[test]
fn archive_page_works_as_written() {
    follow("docs/archive.md", "drill replay");
}

#[test]
fn hunt_page_works_as_written() {
    follow("docs/hunt.md", "reproducer.sh build");
}
