//! Tests which PC devices replay. The firmware boots from each disk controller and network card, and a boot
//! sector reads and writes the disk. `TESTED_DEVICES` lists those that the guest uses.

use heddle_tests::{Embedded, boot_sector, is_full, is_installed, run, skip};
use std::path::Path;
use std::process::Stdio;

/// How well a recording with a device replays, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
enum Replays {
    /// Replays from power-on and from snapshots.
    InSpans,
    /// Replays only from power-on, because snapshots lack some of the device's state.
    Whole,
    /// Does not replay.
    No,
}

use Replays::{InSpans, No, Whole};

/// The maximum number of times to record with one device. If a recording replays better than expected, the
/// test records again to rule out luck.
const TRIES: usize = 5;

/// Each device's name, its arguments, the expected result, and whether it is tested without `--full`.
const DEVICES: [(&str, &str, Replays, bool); 33] = [
    ("ide-hd", "-device ide-hd,drive=d", InSpans, false),
    ("ahci", "-device ahci,id=a -device ide-hd,drive=d,bus=a.0", InSpans, true),
    ("ide-cd", "CD ide-cd", InSpans, false),
    ("scsi-cd", "CD virtio-scsi-pci -device scsi-cd", InSpans, false),
    ("nvme", "-device nvme,serial=1,drive=d", Whole, false),
    ("virtio-blk-pci", "-device virtio-blk-pci,drive=d", InSpans, false),
    ("virtio-scsi-pci", "-device virtio-scsi-pci -device scsi-hd,drive=d", InSpans, false),
    ("lsi53c895a", "-device lsi53c895a -device scsi-hd,drive=d", InSpans, false),
    ("megasas", "-device megasas -device scsi-hd,drive=d", InSpans, false),
    ("sdhci-pci", "-device sdhci-pci -device sd-card,drive=d", Whole, false),
    ("usb-storage, xhci", "-device qemu-xhci -device usb-storage,drive=d", Whole, false),
    ("usb-storage, ehci", "-device usb-ehci -device usb-storage,drive=d", No, false),
    ("usb-storage, uhci", "-device piix3-usb-uhci -device usb-storage,drive=d", InSpans, false),
    ("rtl8139", "CARD rtl8139", InSpans, false),
    ("virtio-net-pci", "CARD virtio-net-pci", InSpans, false),
    ("e1000", "CARD e1000", Whole, true),
    ("e1000e", "CARD e1000e", Whole, false),
    ("pcnet", "CARD pcnet", InSpans, false),
    ("ne2k_pci", "CARD ne2k_pci", InSpans, false),
    ("vmxnet3", "CARD vmxnet3", InSpans, false),
    ("usb-kbd, usb-tablet", "IDE -device qemu-xhci -device usb-kbd -device usb-tablet", Whole, false),
    ("virtio-rng-pci", "IDE -object rng-builtin,id=r -device virtio-rng-pci,rng=r", InSpans, false),
    ("virtio-balloon-pci", "IDE -device virtio-balloon-pci", InSpans, false),
    ("virtio-keyboard-pci", "IDE -device virtio-keyboard-pci", InSpans, false),
    ("AC97", "IDE -audiodev none,id=a -device AC97,audiodev=a", InSpans, false),
    ("intel-hda", "IDE -audiodev none,id=a -device intel-hda -device hda-duplex,audiodev=a", InSpans, false),
    ("sb16", "IDE -audiodev none,id=a -device sb16,audiodev=a", InSpans, false),
    ("std", "IDE -vga std", InSpans, false),
    ("cirrus", "IDE -vga cirrus", InSpans, false),
    ("vmware", "IDE -vga vmware", InSpans, false),
    ("virtio-vga", "IDE -vga virtio", InSpans, false),
    ("bochs-display", "IDE -vga none -device bochs-display", InSpans, false),
    ("i6300esb", "IDE -device i6300esb", InSpans, false),
];

fn record_and_classify(heddle: &Embedded, dir: &Path, name: &str, device: &str) -> Replays {
    const IDE: &str = "-device ide-hd,drive=d";
    let device = match device.split_once(' ') {
        Some(("CARD", card)) => format!("{IDE} -netdev user,id=n -device {card},netdev=n,bootindex=0"),
        // The firmware reads the disc to look for a boot record.
        Some(("CD", drive)) => format!(
            "{IDE} -drive file=disc.img,if=none,format=raw,readonly=on,id=c -device {drive},drive=c,bootindex=0"
        ),
        Some(("IDE", more)) => format!("{IDE} {more}"),
        _ => device.into(),
    };
    let line = format!(
        "qemu-system-x86_64 -M pc -m 64 -nographic -no-reboot -nic none -drive file=disk.img,if=none,format=raw,id=d {device}"
    );
    let heddle = |arguments: &str| {
        let mut command = heddle.command();
        command.current_dir(dir).args(arguments.split_whitespace()).stdin(Stdio::null());
        run(&mut command, b"")
    };
    let output = heddle(&format!("record qemu --name {name} -- {line}"));
    if output.code != 0 || !output.out.contains("disk: ok") {
        println!("cannot record {name}: {} {}", output.out, output.err);
        return No;
    }
    let whole = heddle(&format!("replay {name} --timeout 60"));
    if whole.code != 0 {
        println!("{name}: {} {}", whole.out, whole.err);
        return No;
    }
    let index = heddle(&format!("index {name} --snapshots 2 --timeout 60"));
    let spans = heddle(&format!("replay {name} --spans 3 --timeout 60 -o json"));
    // A span that diverges when replayed from its snapshot is replayed again from power-on, and its `from`
    // field is then 0.
    let is_split = spans.code == 0
        && spans.json()["spans"]
            .as_array()
            .is_some_and(|spans| spans.len() > 1 && spans[1..].iter().all(|span| span["from"] != 0));
    if !is_split {
        println!("{name}: {} {} {} {}", index.out, index.err, spans.out, spans.err);
    }
    if is_split { InSpans } else { Whole }
}

#[test]
fn devices_replay_as_documented() {
    if !is_installed("qemu-system-x86_64") {
        return skip("qemu-system-x86_64 is not installed");
    }
    let dir = tempfile::tempdir().unwrap();
    boot_sector::write(dir.path());
    std::fs::write(dir.path().join("disc.img"), vec![1; 1 << 20]).unwrap();
    let heddle = Embedded::default();
    let mut mismatches = vec![];
    for (number, (name, device, expected, _)) in
        DEVICES.iter().enumerate().filter(|(_, (.., is_quick))| is_full() || *is_quick)
    {
        // A device that fails because of a race between QEMU's threads can succeed by chance, so retry.
        let mut tries = (0..TRIES)
            .map(|at| record_and_classify(&heddle, dir.path(), &format!("device-{number}-{at}"), device));
        let first = tries.next().unwrap();
        let found =
            if first < *expected { tries.find(|found| found >= expected).unwrap_or(first) } else { first };
        println!("{name}: {found:?}");
        if found != *expected {
            mismatches.push(format!("{name}: {found:?}, not {expected:?}"));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
