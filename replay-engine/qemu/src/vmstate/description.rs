//! Parses the JSON description at the end of a VM state, which gives the page size and the fields of each
//! device.

use super::{PAGE, VmStateError};
use serde_json::Value;
use std::collections::BTreeMap;

/// The supported target page sizes. For example, QEMU uses 256 bytes on AVR, 1 KiB on old ARM CPUs, and 8 KiB
/// on Alpha and OpenRISC.
const TARGET_PAGES: std::ops::RangeInclusive<usize> = 1 << 8..=1 << 16;

type Devices = BTreeMap<(String, u32), Value>;

/// The parsed description of a VM state.
pub(super) struct Description {
    pub(super) at: usize,
    pub(super) devices: Devices,
    pub(super) page_size: usize,
    pub(super) configuration: Value,
}

/// Returns the target page size in bytes from the description `json`, or `None` if the size is not supported.
pub(super) fn page_size(json: &Value) -> Option<usize> {
    let size = json["page_size"].as_u64().map_or(PAGE, |size| size as usize);
    (size.is_power_of_two() && TARGET_PAGES.contains(&size)).then_some(size)
}

pub(super) fn description(bytes: &[u8]) -> Result<Description, VmStateError> {
    let malformed = |at, reason: &str| VmStateError::Malformed { at, reason: reason.into() };
    // The JSON description comes last. Only padding can follow it, up to the cluster size of the disk image
    // that contains the state.
    let from = bytes.len().saturating_sub(16 << 20);
    let starts = [&b"{\"configuration\""[..], b"{\"page_size\"", b"{\"devices\""];
    for start in starts {
        let Some(at) = memchr::memmem::rfind(&bytes[from..], start) else {
            continue;
        };
        let at = from + at;
        let Some(length) = at.checked_sub(4).and_then(|from| bytes.get(from..at)) else { continue };
        let length = u32::from_be_bytes(length.try_into().expect("the slice is not 4 bytes long")) as usize;
        if bytes.get(at.wrapping_sub(5)) != Some(&0x06) || length > bytes.len() - at {
            continue;
        }
        let mut json: Value = serde_json::from_slice(&bytes[at..at + length])
            .map_err(|error| malformed(at, &format!("cannot parse the JSON description: {error}")))?;
        let page_size =
            page_size(&json).ok_or_else(|| malformed(at, "the JSON description has an invalid page size"))?;
        let devices = json["devices"]
            .as_array()
            .ok_or_else(|| malformed(at, "the JSON description has no device list"))?;
        let devices = devices
            .iter()
            .map(|device| {
                let name = device["name"].as_str().unwrap_or_default().to_string();
                ((name, device["instance_id"].as_u64().unwrap_or(0) as u32), device.clone())
            })
            .collect();
        return Ok(Description {
            at: at - 5,
            devices,
            page_size,
            configuration: json["configuration"].take(),
        });
    }
    Err(malformed(bytes.len(), "the JSON description at the end is missing"))
}
