//! Tests that the allowlist accepts exactly the command lines that `plan` produces.

use super::*;
use crate::command::{Target, plan};
use proptest::prelude::*;
use proptest::sample::select;

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(String::from).collect()
}

/// Each of these options would let a recording access the host's files, network or devices.
#[test]
fn rejects_access_to_host_resources() {
    for bad in [
        "-kernel /etc/shadow",
        "-initrd {file:0},/etc/shadow",
        "-k ../../keymap",
        "-boot splash=../../picture",
        "-serial file:/root/.bashrc",
        "-serial unix:{scratch}/x",
        "-serial /dev/ttyS0",
        "-serial pty",
        "-serial file:{scratch}/serial0/../../../x",
        "-monitor tcp:0.0.0.0:4444,server=on",
        "-monitor",
        "-display vnc=:0",
        "-chardev null,id=c,logfile=../../FILE",
        "-chardev null,id=c,backend=file,path=x",
        "-chardev socket,id=x,path=/run/x",
        "-audiodev none,id=a,driver=wav,path=../../x",
        "-global loader.file=../../FILE",
        "-global loader.file=FILE",
        "-global driver=loader,property=file,value=../../FILE",
        "-global driver=loader,property=file,value={file:0}",
        "-drive file=/etc/shadow,if=none",
        "-drive file={file:0},format=qcow2",
        "-drive file={file:0},if=none,format=qcow2,cache=unsafe,id=x-image",
        "-drive file={disk:0},if=none,format=qcow2,cache=unsafe,id=x-image,backing.file.filename=x",
        "-drive file={disk:0},if=pflash,format=vmdk",
        "-drive file={file:0},if=pflash,format=qcow2,readonly=on",
        "-drive driver=blkreplay,if=none,image=other,id=x",
        "-drive driver=nbd,host=h",
        "-device loader,file=/etc/shadow",
        "-device loader,file=../../x",
        "-device e1000,driver=vfio-pci,host=01:00.0",
        "-device driver=vfio-pci,host=01:00.0",
        "-device {\"driver\":\"loader\",\"file\":\"/etc/shadow\"}",
        "-device usb-mtp,rootdir=..",
        "-device guest-loader,kernel=x",
        "-device ipmi-bmc-sim,sdrfile=x",
        "-netdev user,id=n",
        "-netdev user,id=n,hostfwd=tcp::22-:22 -object filter-replay,id=f,netdev=n",
        "-netdev user,id=n,type=tap -object filter-replay,id=f,netdev=n",
        "-netdev user,id=n -netdev user,id=m -object filter-replay,id=f,netdev=n",
        "-netdev user,id=n -object filter-replay,id=f,netdev=n -object filter-replay,id=g,netdev=n",
        "-netdev user,id=n -object filter-replay,id=f,netdev=n,status=off",
        "-netdev tap,id=n -object filter-replay,id=f,netdev=n",
        "-nic tap",
        "-net user",
        "-net nic",
        "-net nic,netdev=n,type=tap",
        "-object {\"qom-type\":\"memory-backend-file\",\"mem-path\":\"/x\"}",
        "-object memory-backend-ram,qom-type=memory-backend-file,mem-path=x,id=m,size=1M",
        "-machine dumpdtb=/x",
        "-machine virt,dumpdtb=x",
        "-fw_cfg name=opt/x,file=/etc/shadow",
        "-fw_cfg name=opt/x,file=x",
        "-plugin x.so",
        "-incoming exec:id",
        "/etc/passwd",
    ] {
        assert!(check(&words(bad)).is_err(), "{bad}");
    }
}

/// Valid options in their recorded form. [`user_arguments`] converts each back to the form that a user types.
const RECORDED: [(&str, &str); 34] = [
    ("kernel", "{file:0}"),
    ("bios", "none"),
    ("append", "console=ttyS0 root=/dev/vda"),
    ("cpu", "rv64,v=true,vlen=128"),
    ("boot", "order=dc,menu=on"),
    ("m", "size=64M,slots=2,maxmem=1G"),
    ("rtc", "base=utc,clock=vm"),
    ("name", "guest=a b/c"),
    ("smp", "cpus=1"),
    ("uuid", "01234567-89ab-cdef-0123-456789abcdef"),
    ("k", "en-us"),
    ("global", "ICH9-LPC.disable_s3=1"),
    ("global", "driver=cfi.pflash01,property=secure,value=on"),
    ("global", "virtio-net-pci.romfile"),
    ("audiodev", "none,id=a,out.frequency=44100"),
    ("monitor", "none"),
    ("audio", "none"),
    ("drive", "file={disk:0},if=pflash,format=qcow2,cache=unsafe,unit=1"),
    ("drive", "driver=blkreplay,if=scsi,image=x-image,id=x,index=1"),
    ("display", "none"),
    ("serial", "stdio"),
    ("serial", "file:{scratch}/serial0"),
    ("chardev", "null,id=c"),
    ("netdev", "user,id=n,net=10.0.3.0/24,dhcpstart=10.0.3.9"),
    ("object", "rng-builtin,id=r"),
    ("object", "memory-backend-ram,id=r,size=1M"),
    ("fw_cfg", "name=opt/a/b,string=c/d"),
    ("fw_cfg", "name=opt/a/b,file={file:0}"),
    ("drive", "file={disk:0},if=none,format=qcow2,cache=unsafe,id=x-image"),
    ("drive", "driver=blkreplay,if=none,image=x-image,id=x"),
    ("drive", "file={file:0},if=pflash,format=raw,readonly=on,unit=1"),
    ("device", "virtio-blk-pci,drive=x,serial=a/b,addr=2.0"),
    ("device", "loader,addr=0x80000000,file={file:0}"),
    ("machine", "virt,aia=aplic-imsic,append=a/b"),
];

/// Returns the arguments that a user would type to get the given recorded option.
fn user_arguments(name: &str, value: &str) -> Vec<String> {
    let given = pairs(value);
    let value_of = |key: &str| given.iter().find(|(found, _)| found == key).map_or("", |(_, value)| value);
    let value = match (name, value_of("if")) {
        // Only the overlay of a synchronous device has the user's id.
        ("drive", "none") if value.contains("{disk:0}") && !value_of("id").ends_with("-image") => {
            return words(&format!(
                "-drive file=disk,if=none,id={0} -device sd-card,drive={0}",
                value_of("id")
            ));
        }
        ("drive", "none") => format!("file=disk,if=none,id={}", value_of("id").trim_end_matches("-image")),
        ("drive", _) if value.contains("{disk:0}") => {
            value.replace("{disk:0}", "disk").replace(",format=qcow2,cache=unsafe", "")
        }
        ("drive", _) => value
            .replace("driver=blkreplay,", "file=disk,")
            .replace("image=x-image,", "")
            .replace("{file:0}", "file"),
        ("serial", _) if value.starts_with("file:") => "file:out".into(),
        _ => value.replace("{file:0}", "file"),
    };
    vec![format!("-{name}"), value]
}

/// Sorts all properties except the first, so that options can be compared regardless of property order.
/// Of a repeated property, only the last value counts, as in QEMU.
fn sorted(value: &str) -> Vec<(String, String)> {
    let mut pairs = pairs(value);
    let others = std::collections::BTreeMap::from_iter(pairs.split_off(1));
    pairs.extend(others);
    pairs
}

proptest! {
    /// Mutates a valid recorded option. If `check` accepts the result, `plan` must be able to produce it from
    /// user input.
    #[test]
    fn accepts_only_options_that_plan_produces(
        (name, value) in select(&RECORDED[..]),
        added in proptest::collection::vec((
            select(&["file", "path", "logfile", "id", "driver", "type", "backing.file", "hostfwd", "chardev",
                "format", "if", "rootdir", "kernel", "x", "unit", "restrict", "serial", "value", "netdev", ""][..]),
            select(&["../../x", "/etc/x", "x", "..", "{file:0}", "{disk:0}", "{scratch}", "on", "raw", "a=b", "",
                "file:x", "1"][..]),
        ), 0..3),
        replacement in proptest::option::of(select(&["../x", "/x", "..", "{scratch}/x", "{file:0}", "x"][..])),
    ) {
        let mut value = value.to_string();
        if let Some(replacement) = replacement {
            let kept = value.rfind(['=', ':']).map_or(0, |at| at + 1);
            value.replace_range(kept.., replacement);
        }
        for (key, with) in added {
            value.push_str(&format!(",{key}={with}"));
        }
        let mut line = vec![format!("-{name}"), value.clone()];
        if name == "netdev" {
            line.extend(words("-object filter-replay,id=n-replay,netdev=n"));
        }
        if check(&line).is_err() {
            return Ok(());
        }
        let target = Target::new("7.2.0", "riscv64");
        let plan = plan(&user_arguments(name, &value), target);
        let plan = plan.unwrap_or_else(|refused| panic!("-{name} {value}: plan failed: {refused}"));
        let is_written = plan.arguments.windows(2).any(|pair| {
            pair[0] == line[0] && (pair[1] == value || sorted(&pair[1]) == sorted(&value))
        });
        prop_assert!(is_written, "-{} {} became {:?}", name, value, plan.arguments);
    }
}

#[test]
fn accepts_every_form_that_plan_produces() {
    for (name, value) in RECORDED {
        let mut line = vec![format!("-{name}"), value.to_string()];
        if name == "netdev" {
            line.extend(words("-object filter-replay,id=n-replay,netdev=n"));
        }
        check(&line).unwrap();
    }
}
