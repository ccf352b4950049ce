//! Generates the flattened device tree (FDT), which describes the devices in the same way as QEMU's `virt`
//! board.

use crate::machine::devices::bus::map;
use crate::machine::{MachineVersion, RAM_BASE};
use std::ops::Range;
use vm_fdt::{Error, FdtWriter};

const PLIC_PHANDLE: u32 = 1;
const TEST_PHANDLE: u32 = 3;
const FDT_MAGIC: u32 = 0xd00d_feed;
/// The size of the FDT header in bytes.
const FDT_HEADER_BYTES: u32 = 40;
/// The maximum size of a device tree blob in bytes, which is the amount that Linux maps for it.
const FDT_BYTES_MAX: u32 = 2 << 20;
/// The BLAKE3 context string that separates `rng-seed` from other values derived from the same seed.
const SEED_CONTEXT: &str = "heddle 2026-12-01 /chosen/rng-seed of the built-in machine";
/// The frequency of the CLINT's `mtime` counter.
const TIMEBASE_HZ: u32 = 10_000_000;
/// The base ISA. In the ISA string, `LETTERS` and then `EXTENSIONS` follow it in canonical order.
const BASE: &str = "rv64i";
const LETTERS: [&str; 5] = ["m", "a", "f", "d", "c"];
const EXTENSIONS: [&str; 9] = ["zicntr", "zicsr", "zifencei", PAUSE, "zba", "zbb", "zbc", "zbs", "sstc"];
/// The extension for the `pause` hint, which ends a hart's time slice. It is advertised only if there are
/// several harts.
const PAUSE: &str = "zihintpause";

/// The reason why a file is not a valid device tree blob.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFdt {
    /// The file has only this many bytes, which is too few for the magic number.
    #[error("the file is too short for a header (length {0})")]
    TooShort(usize),
    /// The file starts with this value instead of the magic number, or ends right after the magic number.
    #[error("the file starts with {0:#010x}; expected a header with magic number {FDT_MAGIC:#010x}")]
    Magic(u32),
    /// The header specifies this size, which is out of range.
    #[error("the header specifies a size of {0}; expected {FDT_HEADER_BYTES} to {FDT_BYTES_MAX} bytes")]
    Size(u32),
    /// The file is shorter than its header specifies.
    #[error("the file is truncated: the header specifies {total} bytes, but the file has {file_bytes}")]
    Truncated {
        /// The size in the header, in bytes.
        total: u32,
        /// The size of the file, in bytes.
        file_bytes: usize,
    },
}

/// Returns the phandle of a hart's interrupt controller. Hart 0 gets the lowest phandle that no other node
/// uses.
fn intc_phandle(hart: u32) -> u32 {
    if hart == 0 { 2 } else { 0x100 + hart }
}

/// Returns the phandle of a hart's `cpu` node, which `cpu-map` refers to.
fn cpu_phandle(hart: u32) -> u32 {
    0x200 + hart
}

/// Returns the `interrupts-extended` property of a controller that drives the same two interrupts on every
/// hart.
fn interrupts_extended(harts: u32, interrupts: [u32; 2]) -> Vec<u32> {
    (0..harts).flat_map(|hart| interrupts.map(|number| [intc_phandle(hart), number])).flatten().collect()
}

/// Builds the device tree blob for a machine. `initrd` is the address range of the initrd. If `seed`
/// is set, the tree includes an [`rng_seed`] for the kernel's random number generator.
pub fn build(
    version: MachineVersion,
    harts: u32,
    memory_bytes: u64,
    append: &str,
    initrd: Option<Range<u64>>,
    seed: Option<u64>,
) -> Result<Vec<u8>, Error> {
    let mut fdt = FdtWriter::new()?;
    let root = fdt.begin_node("")?;
    fdt.property_u32("#address-cells", 2)?;
    fdt.property_u32("#size-cells", 2)?;
    fdt.property_string("compatible", "riscv-virtio")?;
    fdt.property_string("model", "riscv-virtio,qemu")?;

    let chosen = fdt.begin_node("chosen")?;
    fdt.property_string("bootargs", append)?;
    fdt.property_string("stdout-path", &format!("/soc/serial@{:x}", map::UART))?;
    if let Some(initrd) = initrd {
        fdt.property_u64("linux,initrd-start", initrd.start)?;
        fdt.property_u64("linux,initrd-end", initrd.end)?;
    }
    if let Some(seed) = seed {
        fdt.property("rng-seed", &rng_seed(seed))?;
    }
    fdt.end_node(chosen)?;

    let memory = fdt.begin_node(&format!("memory@{RAM_BASE:x}"))?;
    fdt.property_string("device_type", "memory")?;
    fdt.property_array_u64("reg", &[RAM_BASE, memory_bytes])?;
    fdt.end_node(memory)?;

    cpus(&mut fdt, version, harts)?;
    power(&mut fdt)?;
    soc(&mut fdt, harts)?;
    fdt.end_node(root)?;
    fdt.finish()
}

/// Derives the value of `/chosen/rng-seed`, which is 32 bytes long as on QEMU's `virt` board.
///
/// The value is BLAKE3's `derive_key` of the seed's eight little-endian bytes, with context `SEED_CONTEXT`.
/// This derivation must never change, because the manifest stores only the seed and each replay derives the
/// bytes again.
pub fn rng_seed(seed: u64) -> [u8; 32] {
    blake3::derive_key(SEED_CONTEXT, &seed.to_le_bytes())
}

/// Validates the header of a device tree file (Devicetree Specification 0.4, section 5.2). Returns the blob
/// without any trailing bytes.
pub fn check(bytes: &[u8]) -> Result<&[u8], InvalidFdt> {
    let word = |at: usize| bytes.get(at..at + 4)?.try_into().ok().map(u32::from_be_bytes);
    match (word(0), word(4)) {
        (Some(FDT_MAGIC), Some(total)) if (FDT_HEADER_BYTES..=FDT_BYTES_MAX).contains(&total) => {
            bytes.get(..total as usize).ok_or(InvalidFdt::Truncated { total, file_bytes: bytes.len() })
        }
        (Some(FDT_MAGIC), Some(total)) => Err(InvalidFdt::Size(total)),
        (Some(magic), _) => Err(InvalidFdt::Magic(magic)),
        (None, _) => Err(InvalidFdt::TooShort(bytes.len())),
    }
}

fn cpus(fdt: &mut FdtWriter, version: MachineVersion, harts: u32) -> Result<(), Error> {
    let cpus = fdt.begin_node("cpus")?;
    fdt.property_u32("#address-cells", 1)?;
    fdt.property_u32("#size-cells", 0)?;
    fdt.property_u32("timebase-frequency", TIMEBASE_HZ)?;
    for hart in 0..harts {
        cpu(fdt, version, hart, harts)?;
    }
    // A single hart needs no topology description.
    if harts > 1 {
        cpu_map(fdt, harts)?;
    }
    fdt.end_node(cpus)
}

fn cpu(fdt: &mut FdtWriter, version: MachineVersion, hart: u32, harts: u32) -> Result<(), Error> {
    let cpu = fdt.begin_node(&format!("cpu@{hart:x}"))?;
    if harts > 1 {
        fdt.property_u32("phandle", cpu_phandle(hart))?;
    }
    fdt.property_string("device_type", "cpu")?;
    fdt.property_u32("reg", hart)?;
    fdt.property_string("status", "okay")?;
    fdt.property_string("compatible", "riscv")?;
    let named: Vec<&str> = EXTENSIONS.into_iter().filter(|name| harts > 1 || *name != PAUSE).collect();
    fdt.property_string("riscv,isa", &format!("{BASE}{}_{}", LETTERS.concat(), named.join("_")))?;
    // Newer kernels read the ISA from these two properties instead of `riscv,isa`.
    fdt.property_string("riscv,isa-base", BASE)?;
    let extensions = ["i"].iter().chain(&LETTERS).chain(&named).map(|name| String::from(*name)).collect();
    fdt.property_string_list("riscv,isa-extensions", extensions)?;
    let paging = if version.is_at_least(2) { "riscv,sv57" } else { "riscv,sv39" };
    fdt.property_string("mmu-type", paging)?;
    let intc = fdt.begin_node("interrupt-controller")?;
    fdt.property_u32("#interrupt-cells", 1)?;
    fdt.property_null("interrupt-controller")?;
    fdt.property_string("compatible", "riscv,cpu-intc")?;
    fdt.property_u32("phandle", intc_phandle(hart))?;
    fdt.end_node(intc)?;
    fdt.end_node(cpu)
}

/// Writes the `cpu-map` node, which describes all harts as cores of one cluster.
fn cpu_map(fdt: &mut FdtWriter, harts: u32) -> Result<(), Error> {
    let map = fdt.begin_node("cpu-map")?;
    let cluster = fdt.begin_node("cluster0")?;
    for hart in 0..harts {
        let core = fdt.begin_node(&format!("core{hart}"))?;
        fdt.property_u32("cpu", cpu_phandle(hart))?;
        fdt.end_node(core)?;
    }
    fdt.end_node(cluster)?;
    fdt.end_node(map)
}

fn power(fdt: &mut FdtWriter) -> Result<(), Error> {
    for (name, value) in [("poweroff", 0x5555), ("reboot", 0x7777)] {
        let node = fdt.begin_node(name)?;
        fdt.property_string("compatible", &format!("syscon-{name}"))?;
        fdt.property_u32("regmap", TEST_PHANDLE)?;
        fdt.property_u32("offset", 0)?;
        fdt.property_u32("value", value)?;
        fdt.end_node(node)?;
    }
    Ok(())
}

fn soc(fdt: &mut FdtWriter, harts: u32) -> Result<(), Error> {
    let soc = fdt.begin_node("soc")?;
    fdt.property_u32("#address-cells", 2)?;
    fdt.property_u32("#size-cells", 2)?;
    fdt.property_string("compatible", "simple-bus")?;
    fdt.property_null("ranges")?;

    let test = fdt.begin_node(&format!("test@{:x}", map::TEST))?;
    fdt.property_u32("phandle", TEST_PHANDLE)?;
    fdt.property_array_u64("reg", &[map::TEST, 0x1000])?;
    let compatible = ["sifive,test1", "sifive,test0", "syscon"].map(String::from).to_vec();
    fdt.property_string_list("compatible", compatible)?;
    fdt.end_node(test)?;

    let clint = fdt.begin_node(&format!("clint@{:x}", map::CLINT))?;
    let compatible = ["sifive,clint0", "riscv,clint0"].map(String::from).to_vec();
    fdt.property_string_list("compatible", compatible)?;
    fdt.property_array_u64("reg", &[map::CLINT, map::CLINT_BYTES])?;
    fdt.property_array_u32("interrupts-extended", &interrupts_extended(harts, [3, 7]))?;
    fdt.end_node(clint)?;

    let plic = fdt.begin_node(&format!("plic@{:x}", map::PLIC))?;
    let compatible = ["sifive,plic-1.0.0", "riscv,plic0"].map(String::from).to_vec();
    fdt.property_string_list("compatible", compatible)?;
    fdt.property_array_u64("reg", &[map::PLIC, map::PLIC_BYTES])?;
    fdt.property_array_u32("interrupts-extended", &interrupts_extended(harts, [11, 9]))?;
    fdt.property_null("interrupt-controller")?;
    fdt.property_u32("#interrupt-cells", 1)?;
    fdt.property_u32("#address-cells", 0)?;
    fdt.property_u32("riscv,ndev", crate::machine::devices::plic::SOURCES as u32 - 1)?;
    fdt.property_u32("phandle", PLIC_PHANDLE)?;
    fdt.end_node(plic)?;

    device(fdt, "serial", map::UART, 0x100, "ns16550a", map::UART_IRQ, Some(3_686_400))?;
    device(fdt, "rtc", map::RTC, 0x1000, "google,goldfish-rtc", map::RTC_IRQ, None)?;
    for slot in 0..map::VIRTIO_SLOTS {
        let at = map::VIRTIO + slot * map::VIRTIO_BYTES;
        let irq = map::VIRTIO_IRQ + slot as u32;
        device(fdt, "virtio_mmio", at, map::VIRTIO_BYTES, "virtio,mmio", irq, None)?;
    }
    fdt.end_node(soc)
}

fn device(
    fdt: &mut FdtWriter,
    name: &str,
    at: u64,
    bytes: u64,
    compatible: &str,
    irq: u32,
    clock_hz: Option<u32>,
) -> Result<(), Error> {
    let node = fdt.begin_node(&format!("{name}@{at:x}"))?;
    fdt.property_string("compatible", compatible)?;
    fdt.property_array_u64("reg", &[at, bytes])?;
    fdt.property_u32("interrupts", irq)?;
    fdt.property_u32("interrupt-parent", PLIC_PHANDLE)?;
    if let Some(hz) = clock_hz {
        fdt.property_u32("clock-frequency", hz)?;
    }
    fdt.end_node(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN_NODE: usize = 1;
    const END_NODE: usize = 2;
    const PROPERTY: usize = 3;

    fn tree(seed: Option<u64>) -> Vec<u8> {
        build(MachineVersion::NEWEST, 2, 128 << 20, "console=ttyS0", Some(RAM_BASE..RAM_BASE + 4096), seed)
            .unwrap()
    }

    fn word(blob: &[u8], at: usize) -> usize {
        u32::from_be_bytes(blob[at..at + 4].try_into().unwrap()) as usize
    }

    fn text(blob: &[u8], at: usize) -> &str {
        let bytes = blob[at..].split(|byte| *byte == 0).next().unwrap();
        std::str::from_utf8(bytes).unwrap()
    }

    /// Returns the path and value of every property in a blob.
    fn properties(blob: &[u8]) -> Vec<(String, &[u8])> {
        let mut at = word(blob, 8);
        let strings = word(blob, 12);
        let mut path = vec![];
        let mut found = vec![];
        loop {
            let token = word(blob, at);
            at += 4;
            match token {
                BEGIN_NODE => {
                    let name = text(blob, at);
                    path.push(name);
                    at = (at + name.len() + 1).next_multiple_of(4);
                }
                END_NODE => _ = path.pop(),
                PROPERTY => {
                    let bytes = word(blob, at);
                    let name = text(blob, strings + word(blob, at + 4));
                    at += 8;
                    found.push((format!("{}/{name}", path.join("/")), &blob[at..at + bytes]));
                    at = (at + bytes).next_multiple_of(4);
                }
                _ => return found,
            }
        }
    }

    #[test]
    fn seed_adds_only_the_rng_seed_property() {
        let without = tree(None);
        let with = tree(Some(7));
        let without = properties(&without);
        let mut with = properties(&with);
        let is_seed = |(path, _): &(String, &[u8])| path == "/chosen/rng-seed";
        assert!(!without.is_empty() && !without.iter().any(is_seed));
        let at = with.iter().position(is_seed).unwrap();
        assert_eq!(with.remove(at).1, &rng_seed(7)[..]);
        assert_eq!(with, without);
        assert_ne!(tree(Some(7)), tree(Some(8)));
    }

    /// The expected values come from an independent BLAKE3 implementation. If they change, existing
    /// recordings no longer replay.
    #[test]
    fn rng_seed_derivation_is_stable() {
        let hex = |seed| hex::encode(rng_seed(seed));
        assert_eq!(hex(0), "efb53a66d5436985dcdac23ca69e5bc8a2c6c382adc0e53ad9f24c511313cccd");
        assert_eq!(hex(7), "b5cd87cf61d19243413c2e0d815edc30567d9b28c32cea9ca1c6b9dbb1a182dd");
        assert_eq!(hex(u64::MAX), "e2c553420d8f7e272658730f595bed4311a531581e73d82ec12ccd1522ab9461");
    }
}
