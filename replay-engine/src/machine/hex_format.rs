//! Serde helpers that format fields of the guest state as hexadecimal text, for JSON output.
//!
//! Digests and snapshots are not affected, because they use the encoding in [`stored`](crate::stored).
//!
//! Registers, addresses and masks become strings such as `0x80000000`, because JSON numbers cannot reliably
//! hold 64 bits. Byte sequences become strings with two hex digits per byte. Counts, icounts and nanoseconds
//! remain numbers.

use serde::{Serialize, Serializer};
use std::fmt::LowerHex;

/// Serializes a register or an address as a hex string with a `0x` prefix.
pub(super) fn hex<T: LowerHex + Serialize, S: Serializer>(
    value: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{value:#x}"))
}

/// Serializes a byte sequence as a string with two hex digits per byte.
pub(super) fn bytes<C, S>(bytes: &C, serializer: S) -> Result<S::Ok, S::Error>
where
    C: Serialize,
    for<'a> &'a C: IntoIterator<Item = &'a u8>,
    S: Serializer,
{
    let text = hex::encode(bytes.into_iter().copied().collect::<Vec<u8>>());
    serializer.serialize_str(&text)
}

#[cfg(test)]
mod tests {
    use super::super::devices::plic::Plic;
    use super::super::devices::uart::Uart;
    use super::super::devices::virtqueue::Virtqueue;
    use super::super::hart::{Hart, TLB_ENTRIES, TlbEntry};
    use crate::machine::MachineVersion;
    use crate::stored::{Stored, decode, encode};
    use serde_json::json;

    #[test]
    fn serializes_registers_as_hex_and_interrupt_sources_as_numbers() {
        let mut plic = Plic::new();
        plic.store(4 * 10, 7);
        plic.store(0x2080, 1 << 10 | 1 << 1);
        plic.store(0x2084, 1);
        plic.set_level(10, true);
        plic.set_level(40, true);
        let json = serde_json::to_value(&plic).unwrap();
        assert_eq!(json["priority"], json!({ "10": 7 }));
        assert_eq!((&json["pending"], &json["claimed"]), (&json!([10, 40]), &json!([])));
        assert_eq!(json["contexts"][1], json!({ "enable": [1, 10, 32], "threshold": 0 }));
        let mut queue = Virtqueue::default();
        queue.size = 8;
        queue.descriptors = 1 << 63;
        let json = serde_json::to_value(&queue).unwrap();
        assert_eq!((&json["descriptors"], &json["size"]), (&json!("0x8000000000000000"), &json!(8)));
    }

    #[test]
    fn serializes_bytes_as_hex_and_omits_empty_tlb_entries() {
        let mut uart = Uart::new();
        uart.store(2, 1, MachineVersion::NEWEST);
        uart.receive(b"hi, who types so much?", MachineVersion::new(1).unwrap());
        let json = serde_json::to_value(&uart).unwrap();
        assert_eq!(json["fifo"], "68692c2077686f20747970657320736f");
        assert_eq!(json["backlog"], "206d7563683f");
        let mut hart = Hart::new(0);
        hart.tlb[3] = TlbEntry { vpn: 3, ppn: 0x80003, permissions: 2, level: 0 };
        let json = serde_json::to_value(&hart).unwrap();
        assert_eq!(json["tlb"], json!([{ "vpn": 3, "ppn": 0x80003, "permissions": 2, "level": 0 }]));
    }

    fn round_trip<T: Stored>(value: &T) -> T {
        decode("test value", MachineVersion::NEWEST, &encode(value, MachineVersion::NEWEST)).unwrap()
    }

    #[test]
    fn stored_encoding_round_trips() {
        let mut hart = Hart::new(0x1000);
        hart.tlb[200] = TlbEntry { vpn: 200, ppn: 1, permissions: 2, level: 1 };
        let restored = round_trip(&hart);
        assert_eq!((restored.tlb.len(), &restored), (TLB_ENTRIES, &hart));
        let mut uart = Uart::new();
        uart.receive(b"typed", MachineVersion::NEWEST);
        assert_eq!(round_trip(&uart), uart);
        let mut plic = Plic::new();
        plic.set_level(95, true);
        assert_eq!(round_trip(&plic), plic);
    }
}
