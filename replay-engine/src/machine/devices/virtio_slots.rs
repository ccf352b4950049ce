//! Assigns virtio devices to virtio-mmio slots, and routes guest accesses and host input to them.
//!
//! ```text
//! slot N          address 0x1000_1000 + N * 0x1000, PLIC source 1 + N
//! disks           from slot 0 upwards, in manifest order
//! other devices   from slot 7 downwards, in manifest order, as in QEMU
//! ```

use crate::machine::devices::output_checksum::OutputChecksum;
use crate::machine::devices::virtio::{Identity, Transport, VirtioWrite};
use crate::machine::devices::virtio_block;
use crate::machine::devices::virtio_console;
use crate::machine::devices::virtio_console::VirtioConsole;
use crate::machine::devices::virtio_net;
use crate::machine::devices::virtio_net::VirtioNet;
use crate::machine::devices::virtio_rng;
use crate::machine::devices::virtio_rng::VirtioRng;
use crate::machine::inputs::{CONSOLE_INPUT_BYTES_MAX, CONSOLE_NUMBER, InputCapacity, Port};
use crate::machine::{BottomHalf, Machine, MachineVersion};
use crate::stored::{Malformed, Stored};
use heddle_proto::QemuEvent;
use heddle_proto::manifest::{Device, VIRTIO_SLOTS};

/// A virtio device other than a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VirtioDevice {
    /// A network device.
    Net(VirtioNet),
    /// An entropy device.
    Rng(VirtioRng),
    /// A console device.
    Console(VirtioConsole),
}

impl Stored for VirtioDevice {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        match self {
            VirtioDevice::Net(net) => {
                0u32.put(machine, out);
                net.put(machine, out);
            }
            VirtioDevice::Rng(rng) => {
                1u32.put(machine, out);
                rng.put(machine, out);
            }
            VirtioDevice::Console(console) => {
                2u32.put(machine, out);
                console.put(machine, out);
            }
        }
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<VirtioDevice, Malformed> {
        Ok(match u32::take(machine, bytes)? {
            0 => VirtioDevice::Net(Stored::take(machine, bytes)?),
            1 => VirtioDevice::Rng(Stored::take(machine, bytes)?),
            2 => VirtioDevice::Console(Stored::take(machine, bytes)?),
            _ => return Err(Malformed),
        })
    }
}

impl VirtioDevice {
    /// Creates a device of the given type in its reset state.
    fn new(device: Device) -> VirtioDevice {
        match device {
            Device::Net => VirtioDevice::Net(VirtioNet::new()),
            Device::Rng => VirtioDevice::Rng(VirtioRng::new()),
            Device::Console => VirtioDevice::Console(VirtioConsole::new()),
        }
    }

    /// Returns the name under which snapshots and state digests store this device.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            VirtioDevice::Net(_) => "virtio-net",
            VirtioDevice::Rng(_) => "virtio-rng",
            VirtioDevice::Console(_) => "virtio-console",
        }
    }

    /// Returns whether this device has the same type as `other` and has valid queues. Used to validate
    /// snapshots.
    pub(crate) fn is_compatible_with(&self, other: &VirtioDevice) -> bool {
        self.name() == other.name() && self.transport().is_valid(self.identity())
    }

    /// Returns the device's output checksum, or `None` if the device produces no output.
    fn output(&self) -> Option<OutputChecksum> {
        match self {
            VirtioDevice::Net(net) => Some(net.output),
            VirtioDevice::Rng(_) => None,
            VirtioDevice::Console(console) => Some(console.output),
        }
    }

    fn identity(&self) -> &'static Identity {
        match self {
            VirtioDevice::Net(_) => &virtio_net::IDENTITY,
            VirtioDevice::Rng(_) => &virtio_rng::IDENTITY,
            VirtioDevice::Console(_) => &virtio_console::IDENTITY,
        }
    }

    fn config(&self) -> u128 {
        if matches!(self, VirtioDevice::Net(_)) { virtio_net::MAC.into() } else { 0 }
    }

    fn transport(&self) -> &Transport {
        match self {
            VirtioDevice::Net(net) => &net.transport,
            VirtioDevice::Rng(rng) => &rng.transport,
            VirtioDevice::Console(console) => &console.transport,
        }
    }

    fn transport_mut(&mut self) -> &mut Transport {
        match self {
            VirtioDevice::Net(net) => &mut net.transport,
            VirtioDevice::Rng(rng) => &mut rng.transport,
            VirtioDevice::Console(console) => &mut console.transport,
        }
    }
}

/// The device in a slot, as an index into the machine's list of drives or of other virtio devices.
#[derive(Clone, Copy)]
enum Slot {
    Drive(usize),
    Device(usize),
}

/// The identity of an empty slot. It reports the usual magic value, version and vendor, but device id 0.
const EMPTY: Identity = Identity { id: 0, features: 0, required: 0, queues: 0 };

impl Machine {
    /// Adds a device in the highest free slot. Must be called before the first instruction executes.
    pub fn plug(&mut self, device: Device) {
        assert!(
            self.drives.len() + self.virtio_devices.len() < VIRTIO_SLOTS,
            "cannot add a device: all virtio-mmio slots are in use"
        );
        self.virtio_devices.push(VirtioDevice::new(device));
    }

    fn slot(&self, slot: usize) -> Option<Slot> {
        let device = (VIRTIO_SLOTS - 1).checked_sub(slot)?;
        if slot < self.drives.len() {
            Some(Slot::Drive(slot))
        } else if device < self.virtio_devices.len() {
            Some(Slot::Device(device))
        } else {
            None
        }
    }

    /// Returns whether the machine has the virtio slot and queue that the bottom half `half` refers to. Used
    /// to validate snapshots.
    pub(crate) fn has_queue(&self, half: &BottomHalf) -> bool {
        let identity = match self.slot(half.slot) {
            None => return false,
            Some(Slot::Drive(_)) => virtio_block::identity(self.version),
            Some(Slot::Device(device)) => self.virtio_devices[device].identity(),
        };
        usize::from(half.queue) < identity.queues
    }

    pub(in crate::machine) fn load_virtio(&self, offset: u64, size: usize) -> Option<u64> {
        let slot = (offset >> 12) as usize;
        let register = offset & 0xfff;
        let (transport, identity, config) = match self.slot(slot) {
            None => return Some(Transport::new(&EMPTY).load(register, &EMPTY, 0).into()),
            Some(Slot::Drive(drive)) => {
                let drive = &self.drives[drive];
                let config = virtio_block::config(self.version, drive.disk.sectors());
                (&drive.controller.transport, virtio_block::identity(self.version), config)
            }
            Some(Slot::Device(device)) => {
                let device = &self.virtio_devices[device];
                (device.transport(), device.identity(), device.config())
            }
        };
        let load = |register: u64| u64::from(transport.load(register, identity, config));
        let word = load(register & !3);
        match size {
            4 => Some(word),
            8 if register >= 0x100 => Some(word | load((register & !3) + 4) << 32),
            1 | 2 if register >= 0x100 => Some(word >> (register % 4 * 8) & ((1 << (size * 8)) - 1)),
            _ => None,
        }
    }

    pub(in crate::machine) fn store_virtio(&mut self, offset: u64, value: u32) {
        let slot = (offset >> 12) as usize;
        let register = offset & 0xfff;
        let write = match self.slot(slot) {
            None => return,
            Some(Slot::Drive(drive)) => {
                let controller = &mut self.drives[drive].controller;
                controller.transport.store(register, value, virtio_block::identity(self.version))
            }
            Some(Slot::Device(device)) => {
                let device = &mut self.virtio_devices[device];
                let identity = device.identity();
                device.transport_mut().store(register, value, identity)
            }
        };
        match write {
            VirtioWrite::Notify(queue) => self.notify(slot, queue),
            VirtioWrite::Reset => {
                self.reset_slot(slot);
                self.update_lines();
            }
            VirtioWrite::Line => self.update_lines(),
            VirtioWrite::Nothing => {}
        }
    }

    fn notify(&mut self, slot: usize, queue: u16) {
        let device = match self.slot(slot) {
            Some(Slot::Device(device)) => Some(&self.virtio_devices[device]),
            _ => None,
        };
        // A notification for the network receive queue means that the driver has added buffers, and needs no
        // bottom half. The machine only has to stop executing, so that the host can deliver waiting frames.
        if !(matches!(device, Some(VirtioDevice::Net(_))) && queue == virtio_net::RECEIVE) {
            self.bottom_halves.push(BottomHalf { id: self.next_bottom_half, slot, queue });
            self.next_bottom_half = self.next_bottom_half.wrapping_add(1);
        }
        self.request_work_exit();
    }

    fn reset_slot(&mut self, slot: usize) {
        match self.slot(slot) {
            Some(Slot::Drive(drive)) => self.drives[drive].controller.reset(),
            Some(Slot::Device(device)) => {
                // Of these devices, only the entropy device holds pending requests that a reset must drop.
                // The console device keeps its buffered input, because that buffer stands for the terminal,
                // which is not reset.
                if let VirtioDevice::Rng(rng) = &mut self.virtio_devices[device] {
                    rng.reset();
                }
            }
            None => {}
        }
    }

    /// Returns the level of each slot's interrupt line.
    pub(in crate::machine) fn virtio_lines(&self) -> [bool; VIRTIO_SLOTS] {
        let mut lines = [false; VIRTIO_SLOTS];
        for (slot, drive) in self.drives.iter().enumerate() {
            lines[slot] = drive.controller.transport.line();
        }
        for (device, line) in self.virtio_devices.iter().zip(lines.iter_mut().rev()) {
            *line = device.transport().line();
        }
        lines
    }

    /// Runs a bottom half, which processes one queue of a virtio device.
    pub(in crate::machine) fn run_queue(&mut self, half: BottomHalf) {
        match self.slot(half.slot) {
            None => {}
            Some(Slot::Drive(drive)) => {
                let controller = &mut self.drives[drive].controller;
                let popped = controller.pop_requests(&self.ram, &mut self.next_request, self.version);
                self.outputs.submitted.extend(popped);
            }
            Some(Slot::Device(device)) => {
                let ram = &mut self.ram;
                match &mut self.virtio_devices[device] {
                    VirtioDevice::Net(net) if half.queue != virtio_net::RECEIVE => {
                        self.outputs.frames.append(&mut net.transmit(ram));
                    }
                    VirtioDevice::Net(_) => {}
                    VirtioDevice::Rng(rng) => rng.pop_requests(ram),
                    VirtioDevice::Console(console) if half.queue == virtio_console::RECEIVE => {
                        console.fill(ram)
                    }
                    VirtioDevice::Console(console) => {
                        let sent = console.transmit(ram);
                        self.write_console(&sent);
                    }
                }
            }
        }
    }

    /// Delivers a network frame or console input to its virtio device. Returns `false` if the machine has no
    /// such device.
    pub fn receive(&mut self, event: &QemuEvent) -> bool {
        let ram = &mut self.ram;
        let mut devices = self.virtio_devices.iter_mut();
        let is_delivered = match event {
            QemuEvent::Net { data, .. } => devices.any(|device| match device {
                VirtioDevice::Net(net) => {
                    net.receive(ram, data);
                    true
                }
                _ => false,
            }),
            QemuEvent::CharRead { device: CONSOLE_NUMBER, data } => devices.any(|device| match device {
                VirtioDevice::Console(console) => {
                    console.receive(ram, data);
                    true
                }
                _ => false,
            }),
            _ => false,
        };
        self.update_lines();
        is_delivered
    }

    /// Returns the number of random bytes that the oldest pending entropy request needs. The caller must
    /// complete all such requests before the guest continues.
    pub fn entropy_wanted(&self) -> Option<usize> {
        self.virtio_devices
            .iter()
            .find_map(|device| if let VirtioDevice::Rng(rng) = device { rng.wanted() } else { None })
    }

    /// Completes the request reported by [`Machine::entropy_wanted`].
    pub fn give_entropy(&mut self, entropy: &[u8]) {
        for device in &mut self.virtio_devices {
            if let VirtioDevice::Rng(rng) = device {
                rng.answer(&mut self.ram, entropy);
            }
        }
        self.update_lines();
    }

    /// Returns the kinds of input that the guest can accept now. Console input goes to the virtio console if
    /// there is one, and otherwise to the UART.
    pub(crate) fn input_capacity(&self) -> InputCapacity {
        let mut capacity = InputCapacity { console: None, frames: false };
        let mut backlog = (Port::Uart, self.uart.backlog());
        for device in &self.virtio_devices {
            match device {
                VirtioDevice::Net(net) => capacity.frames = net.has_receive_buffer(&self.ram),
                VirtioDevice::Rng(_) => {}
                VirtioDevice::Console(console) => backlog = (Port::Virtio, console.backlog()),
            }
        }
        let (port, bytes) = backlog;
        capacity.console = (bytes < CONSOLE_INPUT_BYTES_MAX).then_some(port);
        capacity
    }

    /// Returns the combined checksum of all device output so far. If the machine has no virtio console and no
    /// network device, this is the UART's checksum.
    pub(crate) fn output_checksum(&self) -> u64 {
        let others = self.virtio_devices.iter().filter_map(VirtioDevice::output);
        others.fold(self.uart.output, OutputChecksum::combine).fold
    }

    /// Returns the network frames that the guest has sent since the last call.
    pub fn take_frames(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.outputs.frames)
    }
}
