//! A short Linux boot on QEMU, for the benchmarks that record many of them.

use anyhow::Result;
use heddle_cli::exit::{USAGE, coded};
use heddle_node::qemu::install::builds::QemuBuild;
use std::path::Path;

/// The line that the guest prints when its kernel has booted.
pub const BOOTED: &str = "guest: up";
/// The line that the guest prints when it has finished its work.
pub const DONE: &str = "guest: done";

/// Kernel options that skip self-tests and unused subsystems, which take two thirds of a boot.
const FAST: &str = "quiet panic=-1 cryptomgr.notests lpj=4000000 \
    initcall_blacklist=trace_eval_init,tracer_init_tracefs,load_system_certificate_list,inet6_init";

/// A QEMU board, and the Linux guest for it.
#[derive(Debug, PartialEq, Eq)]
pub struct Board {
    pub name: &'static str,
    program: &'static str,
    options: &'static str,
    console: &'static str,
    /// The kernel and the initial RAM disk, relative to the directory of guests.
    files: [&'static str; 2],
    /// The command that creates the files.
    script: &'static str,
    /// The options of the device that the guest tests, where `DIR` is the directory of guests, and the guest's commands
    /// for that device.
    device: Option<(&'static str, &'static str)>,
}

pub const PC: Board = Board {
    name: "pc",
    program: "qemu-system-x86_64",
    options: "-M pc -m 128 -vga none",
    console: "ttyS0",
    files: ["vmlinuz", "initrd"],
    script: "tests/linux-guest",
    device: None,
};
pub const Q35: Board = Board { name: "q35", options: "-M q35 -m 128 -vga none", ..PC };
pub const ARM_VIRT: Board = Board {
    name: "aarch64 virt",
    program: "qemu-system-aarch64",
    options: "-M virt -cpu cortex-a57 -m 192",
    console: "ttyAMA0",
    files: ["arm64/kernel", "arm64/initrd"],
    script: "tests/foreign-guests arm64",
    device: None,
};
pub const SHARED_FOLDER: Board = Board {
    name: "pc with 9p",
    options: "-M pc -m 192 -vga none",
    files: ["devices/kernel", "devices/initrd"],
    script: "tests/foreign-guests devices",
    device: Some((
        "-virtfs local,path=DIR/devices,mount_tag=files,security_model=none,readonly=on",
        "mount -t 9p -o trans=virtio files /mnt; md5sum /mnt/initrd & cat /mnt/* | wc -c; wait",
    )),
    ..PC
};
pub const NVME: Board = Board {
    name: "q35 with NVMe",
    options: "-M q35 -m 192 -vga none",
    device: Some((
        "-drive file=DIR/devices/initrd,format=raw,if=none,id=d -device nvme,drive=d,serial=1",
        "until [ -b /dev/nvme0n1 ]; do sleep 0.1; done; \
         for n in 1 2 3; do dd if=/bin/busybox of=/dev/nvme0n1 bs=64k count=9 seek=${n}0 oflag=direct & done; \
         md5sum /dev/nvme0n1; wait",
    )),
    ..SHARED_FOLDER
};
/// The boards for several CPUs. Their guests use a disk and a network while they wait for a typed line.
pub const SMP_PC: Board = Board {
    files: ["smp-amd64/kernel", "smp-amd64/initrd"],
    script: "tests/foreign-guests smp",
    device: Some((
        "-drive file=DIR/smp-amd64/initrd,format=raw,if=none,id=d -device virtio-blk-pci,drive=d \
         -netdev user,id=n,restrict=on -device virtio-net-pci,netdev=n,romfile=",
        "ifconfig eth0 10.0.2.15 up; ping -q -c 20 -i 0.01 -s 1400 10.0.2.2 & ping=$!; \
         for n in 1 2 3; do dd if=/bin/busybox of=/dev/vda bs=64k count=9 seek=${n}0 oflag=direct & done; \
         md5sum /dev/vda; read line; echo got $line; wait $ping || poweroff -f; wait",
    )),
    ..PC
};
pub const SMP_ARM_VIRT: Board = Board {
    files: ["smp-arm64/kernel", "smp-arm64/initrd"],
    script: SMP_PC.script,
    device: SMP_PC.device,
    ..ARM_VIRT
};
/// The commands with which a guest prepares to use a device.
const LOAD_MODULES: &str = "/bin/busybox --install -s /bin; mount -t devtmpfs dev /dev; mkdir /mnt; \
    for module in $(cat /modules/order); do insmod /modules/$module.ko; done";

impl Board {
    /// Checks that the board's QEMU is installed, and that its guest is in the directory `guests`.
    pub fn check(&self, guests: &Path) -> Result<()> {
        if let Some(file) = self.files.iter().map(|file| guests.join(file)).find(|file| !file.is_file()) {
            let message =
                format!("{} does not exist; run {} to create the guest", file.display(), self.script);
            return Err(coded(USAGE, message));
        }
        QemuBuild::probe(Path::new(self.program))?;
        Ok(())
    }

    /// Returns the command line of a QEMU whose guest boots, hashes a file, sleeps for `idle_seconds` and
    /// powers off.
    pub fn command_line(&self, guests: &Path, shift: &str, idle_seconds: u32) -> Vec<String> {
        let (options, work) = self.device.unwrap_or(("", "/bin/busybox md5sum /bin/busybox"));
        let script = format!(
            "echo {BOOTED}; {work}; echo {DONE}; /bin/busybox sleep {idle_seconds}; /bin/busybox poweroff -f"
        );
        let mut line = self.with_script(guests, shift, &script);
        let dir = guests.to_string_lossy().replace(',', ",,");
        line.extend(options.split_whitespace().map(|word| word.replace("DIR", &dir)));
        line
    }

    /// Returns the command line of a QEMU whose guest boots and runs `script`. It lacks the board's device.
    pub fn with_script(&self, guests: &Path, shift: &str, script: &str) -> Vec<String> {
        let fixed = format!("{} {} -nographic -no-reboot -nic none", self.program, self.options);
        let mut line: Vec<String> = fixed.split(' ').map(String::from).collect();
        let [kernel, initrd] = self.files.map(|file| guests.join(file).display().to_string());
        let setup = self.device.map_or(String::new(), |_| format!("{LOAD_MODULES}; "));
        let append =
            format!("console={} {FAST} rdinit=/bin/busybox -- sh -c \"{setup}{script}\"", self.console);
        line.extend(["-kernel".into(), kernel, "-initrd".into(), initrd, "-append".into(), append]);
        line.extend(["-icount".into(), format!("shift={shift}")]);
        line
    }
}
