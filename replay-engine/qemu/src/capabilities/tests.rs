//! Tests the lookups in the table of quirks.

use super::*;

#[test]
fn workarounds_follow_the_release_and_not_the_log_format() {
    for (version, needs_tx_timer, has_faulty_hpet) in [
        ("7.2.22", true, false),
        ("8.2.2", true, false),
        ("9.0.4", true, false),
        ("9.0.50", true, true),
        ("9.1.0", false, true),
        ("10.0.2", false, true),
        ("12.0.0", false, true),
    ] {
        let qemu = Capabilities::new(version, "x86_64");
        let found = (qemu.has(Quirk::UnloggedTransmit), qemu.has(Quirk::FaultyHpet));
        assert_eq!(found, (needs_tx_timer, has_faulty_hpet), "{version}");
    }
}

#[test]
fn development_build_counts_as_the_release_before_and_after_it() {
    let qemu = Capabilities::new("10.2.91", "riscv64");
    assert!(qemu.has(Quirk::OmitsTimer) && qemu.has(Quirk::RunsTimersWhenLoading));
    assert!(!Capabilities::new("10.2.3", "riscv64").has(Quirk::RunsTimersWhenLoading));
    assert!(Capabilities::new("11.1.4", "arm").is_tested());
    assert!(!Capabilities::new("11.1.50", "arm").is_tested());
}

#[test]
fn only_a_known_release_implies_a_log_format() {
    for (version, dialect) in [
        ("7.2.22", Some(Dialect::Qemu7)),
        ("8.0.0", Some(Dialect::Qemu7)),
        ("8.1.0", Some(Dialect::Qemu10)),
        ("10.2.3", Some(Dialect::Qemu10)),
        ("11.0.0", Some(Dialect::Qemu11)),
        ("11.1.2-vendor", Some(Dialect::Qemu11Linux)),
        ("10.2.50", None),
        ("11.2.0", None),
        ("6.2.0", None),
        ("eleven", None),
        ("7.2.50+log.e0200c", Some(Dialect::Qemu7)),
        ("10.2.50+log.e0200c", Some(Dialect::Qemu10)),
        ("10.2.91+log.e0200d+no-sandbox", Some(Dialect::Qemu11)),
        ("12.0.0+log.e02010", Some(Dialect::Later(0xe0_2010))),
        ("8.2.0+log.e0200a", None),
    ] {
        assert_eq!(Capabilities::new(version, "arm").dialect(), dialect, "{version}");
    }
}

#[test]
fn boards_match_by_alias_versioned_name_and_default() {
    for (arch, board, quirk, expected) in [
        ("x86_64", "", Quirk::FaultyHpet, true),
        ("x86_64", "pc-q35-rhel9.4.0", Quirk::Q35, true),
        ("x86_64", "ubuntu-q35", Quirk::Q35, true),
        ("x86_64", "microvm", Quirk::FaultyHpet, false),
        ("ppc64", "", Quirk::FaultyDefaultUsb, true),
        ("ppc64", "", Quirk::UnreliableSnapshots, false),
        ("ppc", "", Quirk::UnreliableSnapshots, true),
        ("arm", "mps3-an547", Quirk::CortexM, true),
        ("arm", "mps3-an536", Quirk::CortexM, false),
        ("arm", "", Quirk::CortexM, false),
    ] {
        let qemu = Capabilities::new("10.0.2", arch).on_board(board);
        assert_eq!(qemu.has(quirk), expected, "{arch} {board} {quirk:?}");
    }
}
