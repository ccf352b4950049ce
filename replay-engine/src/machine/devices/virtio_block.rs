//! The virtio block device, with one request queue.
//!
//! A queue notification schedules a bottom half, which pops the requests and marks them as in flight. Each
//! request later completes in an async event, which transfers the data and interrupts the guest.

use crate::machine::devices::disk::{Disk, SECTOR};
use crate::machine::devices::virtio::{FEATURE_VERSION_1, Identity, Transport};
use crate::machine::devices::virtqueue::{Chain, DriverError, QUEUE_MAX, Segment, store};
use crate::machine::ram::Ram;
use crate::machine::{MachineVersion, RAM_BASE};
use crate::stored::stored;
use serde::Serialize;

const FEATURE_FLUSH: u64 = 1 << 9;
/// `VIRTIO_BLK_F_SEG_MAX`: the configuration specifies the maximum number of segments per request. Without
/// it, drivers use one segment.
const FEATURE_SEG_MAX: u64 = 1 << 2;
const MACHINE_1_IDENTITY: Identity =
    Identity { id: 2, features: FEATURE_VERSION_1 | FEATURE_FLUSH, required: 0, queues: 1 };
const IDENTITY: Identity =
    Identity { features: MACHINE_1_IDENTITY.features | FEATURE_SEG_MAX, ..MACHINE_1_IDENTITY };
/// The maximum number of data segments in a request. The header and the status need one descriptor each.
const SEGMENTS_MAX: u32 = QUEUE_MAX as u32 - 2;
const QUEUE: u16 = 0;
/// The maximum number of bytes that one request can transfer. A larger request fails with an I/O error.
const REQUEST_BYTES_MAX: u64 = 16 << 20;
const HEADER_BYTES: u32 = 16;
const SERIAL_BYTES: usize = 20;

/// Returns the device id, features and queue count of the block device in the given machine version.
pub fn identity(machine: MachineVersion) -> &'static Identity {
    if machine.is_at_least(2) { &IDENTITY } else { &MACHINE_1_IDENTITY }
}

/// Returns the start of the configuration space: `capacity` and, from machine version 2 on, `seg_max`.
pub fn config(machine: MachineVersion, sectors: u64) -> u128 {
    let segments = if machine.is_at_least(2) { SEGMENTS_MAX } else { 0 };
    u128::from(sectors) | u128::from(segments) << 96
}

/// Returns the serial string that `VIRTIO_BLK_T_GET_ID` reports for the disk with the given number.
pub fn serial(machine: MachineVersion, number: usize) -> [u8; SERIAL_BYTES] {
    let text = if machine.is_at_least(2) { format!("heddle-disk-{number}") } else { "heddle-disk".into() };
    let mut serial = [0; SERIAL_BYTES];
    serial.iter_mut().zip(text.bytes()).for_each(|(to, byte)| *to = byte);
    serial
}

/// A block request that has been popped from the queue but has not completed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Request {
    /// The sequence number of the request, starting at zero and shared by all disks.
    pub id: u64,
    head: u16,
    kind: u32,
    sector: u64,
    data: Vec<Segment>,
    data_is_writable: bool,
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    status_at: u64,
}

stored!(Request { id, head, kind, sector, data, data_is_writable, status_at });

/// The state of a virtio block device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VirtioBlock {
    /// The virtio-mmio registers and the request queue.
    pub transport: Transport,
    /// Requests that have been popped but not completed, oldest first.
    pub in_flight: Vec<Request>,
}

stored!(VirtioBlock { transport, in_flight });

impl VirtioBlock {
    /// Creates the device in its reset state.
    pub fn new() -> VirtioBlock {
        VirtioBlock { transport: Transport::new(&MACHINE_1_IDENTITY), in_flight: vec![] }
    }

    /// Returns whether the device has exactly one queue of a valid size. Used to validate snapshots.
    pub fn is_valid(&self) -> bool {
        self.transport.is_valid(&MACHINE_1_IDENTITY)
    }

    /// Drops the requests in flight after the driver has reset the device.
    pub fn reset(&mut self) {
        self.in_flight.clear();
    }

    /// Pops all available requests, numbers them from `next_id`, and returns their ids.
    pub fn pop_requests(&mut self, ram: &Ram, next_id: &mut u64, machine: MachineVersion) -> Vec<u64> {
        let mut popped = vec![];
        // A correct driver cannot have more requests in flight than the queue has entries.
        while self.in_flight.len() < usize::from(self.transport.queue_size(QUEUE)) {
            let Some(chain) = self.transport.pop(QUEUE, ram) else { break };
            let parsed = if machine.is_at_least(2) {
                Request::parse(&chain, ram)
            } else {
                Request::parse_machine_1(&chain, ram)
            };
            let Ok(mut request) = parsed else {
                self.transport.fail();
                break;
            };
            request.id = *next_id;
            *next_id = next_id.wrapping_add(1);
            popped.push(request.id);
            self.in_flight.push(request);
        }
        popped
    }

    /// Completes request `id`: transfers its data, writes its status, and adds it to the used ring. Returns
    /// `false` if the request is not in flight.
    pub fn complete(&mut self, id: u64, ram: &mut Ram, disk: &mut Disk, serial: &[u8]) -> bool {
        let Some(at) = self.in_flight.iter().position(|request| request.id == id) else {
            return false;
        };
        let request = self.in_flight.remove(at);
        let outcome = request.transfer(ram, disk, serial);
        let (status, written) = outcome.map_or((1u8, 1), |bytes| (0, bytes + 1));
        let written = store(ram, request.status_at, &[status]).map(|()| written);
        self.transport.push_used(QUEUE, ram, request.head, written);
        true
    }
}

impl Default for VirtioBlock {
    fn default() -> Self {
        Self::new()
    }
}

impl Request {
    /// Parses a request with any descriptor layout. The first 16 bytes are the header, the last byte is the
    /// status, and the bytes in between are data.
    fn parse(chain: &Chain, ram: &Ram) -> Result<Request, DriverError> {
        let mut header = vec![];
        let mut to_write = vec![];
        let mut to_read = chain.writable.clone();
        for segment in &chain.readable {
            let taken = segment.len.min(HEADER_BYTES - header.len() as u32);
            if taken > 0 {
                header.extend_from_slice(Segment { len: taken, ..*segment }.bytes(ram)?);
            }
            to_write.push(segment.skip(taken));
        }
        to_write.retain(|segment| segment.len > 0);
        to_read.retain(|segment| segment.len > 0);
        let status = to_read.last_mut().ok_or(DriverError)?;
        status.len -= 1;
        let status_at = status.skip(status.len).address;
        to_read.retain(|segment| segment.len > 0);
        let word = |at: usize| header.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
        let (Some(kind), Some(sector)) = (word(0), word(8)) else { return Err(DriverError) };
        if !to_write.is_empty() && !to_read.is_empty() {
            return Err(DriverError);
        }
        Ok(Request {
            id: 0,
            head: chain.head,
            kind: kind as u32,
            sector,
            data_is_writable: !to_read.is_empty(),
            data: if to_read.is_empty() { to_write } else { to_read },
            status_at,
        })
    }

    /// Parses a request as machine version 1 does. The header and the status must each have their own
    /// descriptor, and extra bytes in those descriptors are ignored.
    fn parse_machine_1(chain: &Chain, ram: &Ram) -> Result<Request, DriverError> {
        let (header, to_write) = chain.readable.split_first().ok_or(DriverError)?;
        let (status, to_read) = chain.writable.split_last().ok_or(DriverError)?;
        let is_bidirectional = !to_write.is_empty() && !to_read.is_empty();
        if header.len < HEADER_BYTES || status.len == 0 || is_bidirectional {
            return Err(DriverError);
        }
        let word = |at: u64| {
            let at = header.address.wrapping_add(at).wrapping_sub(RAM_BASE);
            ram.load::<8>(at).ok_or(DriverError)
        };
        Ok(Request {
            id: 0,
            head: chain.head,
            kind: word(0)? as u32,
            sector: word(8)?,
            data: if to_read.is_empty() { to_write.to_vec() } else { to_read.to_vec() },
            data_is_writable: !to_read.is_empty(),
            status_at: status.address,
        })
    }

    /// Performs the request. Returns the number of bytes written to guest memory, or `None` for an I/O error.
    fn transfer(&self, ram: &mut Ram, disk: &mut Disk, serial: &[u8]) -> Option<u32> {
        let total: u64 = self.data.iter().map(|segment| u64::from(segment.len)).sum();
        let end = self.sector.checked_mul(SECTOR)?.checked_add(total)?;
        match self.kind {
            0 | 1 => {
                let in_bounds = end <= disk.sectors() * SECTOR && total <= REQUEST_BYTES_MAX;
                if !in_bounds || total % SECTOR != 0 || self.data_is_writable != (self.kind == 0) {
                    return None;
                }
                let mut at = self.sector * SECTOR;
                for segment in &self.data {
                    if self.kind == 0 {
                        let mut bytes = vec![0; segment.len as usize];
                        disk.read(at, &mut bytes);
                        store(ram, segment.address, &bytes).ok()?;
                    } else {
                        disk.write(at, segment.bytes(ram).ok()?);
                    }
                    at += u64::from(segment.len);
                }
                Some(if self.kind == 0 { total as u32 } else { 0 })
            }
            4 => Some(0), // A flush has nothing to do, because disk writes are kept only in memory.
            8 => {
                let segment = self.data.first().filter(|_| self.data_is_writable)?;
                let len = (segment.len as usize).min(serial.len());
                store(ram, segment.address, &serial[..len]).ok()?;
                Some(len as u32)
            }
            _ => None,
        }
    }
}
