//! Tests the spellings of drives, and the choice of the images that receive the guest's writes.

use crate::command::allowlist::check;
use crate::command::{Plan, PlanMode, Refusals, Target, plan};

fn stand_in(line: &str) -> Result<Plan, Refusals> {
    let target = Target { mode: PlanMode::StandIn, ..Target::new("7.2.0", "x86_64") };
    plan(&line.split_whitespace().map(String::from).collect::<Vec<_>>(), target)
}

#[test]
fn lists_the_images_that_plain_qemu_would_write_to() {
    for (line, expected) in [
        ("a -hdb b -cdrom c -pflash d", "a b d"),
        (
            "a -snapshot -pflash b -drive file=c,snapshot=off -blockdev driver=file,filename=d,node-name=n",
            "c d",
        ),
        (
            "-drive file=a,snapshot=on -drive file=b,if=virtio,readonly=yes -drive file=c,if=pflash,readonly=on",
            "",
        ),
        ("-device ide-cd,drive=x -drive file=a,if=none,id=x -drive file=b,if=none,id=y", "b"),
        ("-drive file=a,if=none,id=x -drive driver=blkreplay,image=x,id=y,if=virtio,readonly=on", ""),
        ("a -drive file=b,if=none,id=x -drive driver=blkreplay,if=none,image=x,id=y,snapshot=on", "a"),
        (
            "-drive file=a,if=none,id=x,snapshot=on -drive driver=blkreplay,if=none,image=x,id=y,snapshot=off",
            "",
        ),
        ("-drive file=a,if=none,id=x -drive driver=blkreplay,if=none,image=x,id=y", "a"),
        ("-drive file=fat:a,if=virtio -drive file=fat:rw:b,snapshot=on", ""),
    ] {
        let images = stand_in(line).unwrap().writable_images;
        let paths: Vec<_> = images.iter().map(|image| image.path.to_str().unwrap()).collect();
        assert_eq!(paths.join(" "), expected, "{line}");
    }
}

#[test]
fn stand_in_rejects_writes_that_cannot_be_copied() {
    for line in ["-hda fat:rw:dir", "-drive file=a,if=none,id=x -device virtio-blk-pci,drive=x,share-rw=on"] {
        assert!(stand_in(line).unwrap_err().to_string().contains("cannot copy the guest's writes"), "{line}");
        assert!(stand_in(&format!("{line} -snapshot")).is_ok(), "{line}");
    }
}

#[test]
fn spellings_of_a_drive_give_the_same_plan() {
    let disk = "-drive file=a,format=raw,if=none,id=x";
    let flash =
        "-drive file=a,format=raw,if=pflash,unit=0,readonly=on -drive file=b,format=qcow2,if=pflash,unit=1";
    for (usual, other) in [
        (
            disk,
            "-drive driver=raw,file.driver=file,file.filename=a,if=none,id=x,cache.direct=on,copy-on-read=on",
        ),
        (disk, "-blockdev driver=file,filename=a,node-name=x"),
        (disk, "-blockdev driver=raw,node-name=x,file.driver=file,file.filename=a"),
        (
            disk,
            "-blockdev driver=file,filename=a,node-name=f,aio=threads -blockdev driver=raw,node-name=x,file=f",
        ),
        (
            disk,
            r#"-blockdev {"driver":"raw","node-name":"x","read-only":false,"file":{"driver":"file","filename":"a"}}"#,
        ),
        (
            flash,
            "-M pflash0=code,pflash1=vars -blockdev driver=file,filename=a,node-name=code,read-only=on \
             -drive file=b,format=qcow2,if=none,id=vars",
        ),
    ] {
        assert_eq!(stand_in(other).unwrap(), stand_in(usual).unwrap(), "{other}");
    }
    for line in [
        "-blockdev driver=nbd,node-name=f -blockdev driver=raw,node-name=x,file=f",
        "-blockdev driver=raw,node-name=x,offset=512,file.driver=file,file.filename=a",
        "-drive file.driver=nbd,file.filename=a",
        "-drive driver=null-co,if=none,id=x",
    ] {
        assert!(stand_in(line).is_err(), "{line}");
    }
}

#[test]
fn empty_drive_keeps_its_slot() {
    let plan = stand_in("-drive media=cdrom -drive file=a -drive if=none,id=cd,file=").unwrap();
    let line = plan.arguments.join(" ");
    for part in ["-drive if=ide,index=0,media=cdrom ", "bus=ide.0,unit=1", "-drive if=none,id=cd "] {
        assert!(line.contains(part), "{part} is missing from {line}");
    }
}

#[test]
fn records_discards_but_not_locks() {
    let mut plan =
        stand_in("-drive file=a,discard=unmap -drive file=b,snapshot=on,file.locking=off -hdc c").unwrap();
    let count = |arguments: &[String], text: &str| arguments.join(" ").matches(text).count();
    assert_eq!((count(&plan.arguments, "discard"), count(&plan.live_arguments(), "locking=off")), (2, 1));
    plan.prepare_write_back();
    assert_eq!((count(&plan.arguments, "discard"), count(&plan.arguments, "locking")), (2, 0));
    assert_eq!(
        (count(&plan.live_arguments(), "discard="), count(&plan.live_arguments(), "locking=off")),
        (2, 3)
    );
    check(&plan.arguments).unwrap();
}

#[test]
fn only_synchronous_devices_have_no_blkreplay_layer() {
    for (line, is_synchronous) in [
        ("-sd a -nic user,hostfwd=::5555-:22", true),
        ("-device sd-card,drive=x -drive file=a,if=none,id=x", true),
        (
            "-drive file=a,if=none,id=x -drive driver=blkreplay,if=none,image=x,id=y -device floppy,drive=y",
            true,
        ),
        ("-drive file=a,if=none,id=x -device at24c-eeprom,drive=x", true),
        ("-drive file=a,if=none,id=x -device ide-hd,drive=x -device sd-card", false),
        ("-drive file=a,if=mtd", false),
        ("-drive file=a,if=floppy,index=1,readonly=on", true),
    ] {
        let plan = stand_in(line).unwrap();
        assert_eq!(plan.arguments.join(" ").contains("blkreplay"), !is_synchronous, "{line}");
        let live = plan.live_arguments();
        assert!(live.windows(2).all(|pair| pair[1].contains("hostfwd") == (pair[0] == "-netdev" && line.contains("hostfwd"))), "{live:?}");
        check(&plan.arguments).unwrap();
    }
}

#[test]
fn cards_and_floppy_disks_have_their_default_names() {
    let line = stand_in("-fdb a -sd b -drive file=c,if=sd").unwrap().arguments.join(" ");
    for id in ["id=floppy1", "id=sd0", "id=sd1"] {
        assert!(line.contains(id), "{id} is missing from {line}");
    }
}
