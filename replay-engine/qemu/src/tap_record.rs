//! Recognizes the records that the tap adds to QEMU's log.
//!
//! They have the form of QEMU's event for random bytes, with a tag in place of the result. `node/tap/own_records.rs`
//! writes them, and QEMU itself never logs such a result.

use heddle_proto::{Body, QemuEvent};

/// The kind of a record. Its value is the tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum TapRecord {
    /// The result of a semihosting call; see [`crate::semihosting`].
    HostCall = u32::from_be_bytes(*b"HDLS"),
    /// A reply of the 9p server; see [`crate::shared_folder`].
    Reply = u32::from_be_bytes(*b"HD9P"),
    /// Such a reply after the node has moved its data into blocks.
    StoredReply = u32::from_be_bytes(*b"HD9B"),
    /// The end of a write to an NVMe controller's registers.
    NvmeWrite = u32::from_be_bytes(*b"HDNV"),
    /// A monitor command that a replay repeats.
    MonitorCommand = u32::from_be_bytes(*b"HDMC"),
    /// The start of a reset. Only the tap needs it, so a log for plain QEMU omits it.
    Reset = u32::from_be_bytes(*b"HDRS"),
    /// A switch of CPUs; see [`Body::next_cpu`].
    Switch = heddle_proto::qemu::SWITCH_TAG,
}

impl TapRecord {
    /// Returns the kind and the data of a record, or `None` if the event is QEMU's own.
    pub fn from_event(body: &Body) -> Option<(TapRecord, &[u8])> {
        use TapRecord::*;
        let Body::Qemu(QemuEvent::Random { result, data }) = body else { return None };
        let mut kinds = [HostCall, Reply, StoredReply, NvmeWrite, MonitorCommand, Reset, Switch].into_iter();
        Some((kinds.find(|kind| *kind as u32 == *result)?, data))
    }

    /// Returns the event for a record of this kind.
    pub fn to_event(self, data: Vec<u8>) -> Body {
        Body::Qemu(QemuEvent::Random { result: self as u32, data })
    }
}
