//! The description at a state's end: the size of its pages, and the fields of its devices.

use super::{PAGE, VmStateError};
use serde_json::Value;
use std::collections::BTreeMap;

/// The target's pages, as QEMU has them: 256 bytes on AVR, 1 KiB on old ARMs, 8 KiB on Alpha and OpenRISC.
const TARGET_PAGES: std::ops::RangeInclusive<usize> = 1 << 8..=1 << 16;

type Devices = BTreeMap<(String, u32), Value>;

/// What a state says of itself at its end.
pub(super) struct Description {
    pub(super) at: usize,
    pub(super) devices: Devices,
    pub(super) page_size: usize,
    pub(super) configuration: Value,
}

/// Bytes of the target's pages, by a description.
pub(super) fn page_size(json: &Value) -> Option<usize> {
    let size = json["page_size"].as_u64().map_or(PAGE, |size| size as usize);
    (size.is_power_of_two() && TARGET_PAGES.contains(&size)).then_some(size)
}

pub(super) fn description(bytes: &[u8]) -> Result<Description, VmStateError> {
    let malformed = |at, what: &str| VmStateError::Malformed { at, what: what.into() };
    // It is the last thing, padded at most to the container's cluster.
    let from = bytes.len().saturating_sub(16 << 20);
    let starts = [&b"{\"configuration\""[..], b"{\"page_size\"", b"{\"devices\""];
    for start in starts {
        let Some(at) = memchr::memmem::rfind(&bytes[from..], start) else {
            continue;
        };
        let at = from + at;
        let Some(length) = at.checked_sub(4).and_then(|from| bytes.get(from..at)) else { continue };
        let length = u32::from_be_bytes(length.try_into().expect("4 bytes")) as usize;
        if bytes.get(at.wrapping_sub(5)) != Some(&0x06) || length > bytes.len() - at {
            continue;
        }
        let mut json: Value = serde_json::from_slice(&bytes[at..at + length])
            .map_err(|error| malformed(at, &format!("the description does not parse: {error}")))?;
        let page_size =
            page_size(&json).ok_or_else(|| malformed(at, "its pages have a size that none has"))?;
        let devices = json["devices"].as_array().ok_or_else(|| malformed(at, "it describes no devices"))?;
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
    Err(malformed(bytes.len(), "there is no description at its end"))
}
