//! Decodes the targets of direct jumps, branches and calls.

use crate::hits::number;
use crate::instructions::InstructionSet;

impl InstructionSet {
    /// Returns whether the instruction in `bytes` leads directly to this distance from its own start.
    pub fn may_jump_by(self, bytes: &[u8], distance: i64) -> bool {
        self.jump_distances(bytes).any(|other| other == distance)
    }

    /// Returns the distance from the start of the instruction in `bytes` to its target, if it has a direct one. On Arm,
    /// each of the three instruction sets may give one.
    pub fn jump_distances(self, bytes: &[u8]) -> impl Iterator<Item = i64> + use<> {
        let bits = number(&bytes[..bytes.len().min(4)], false) as u32;
        let only = |distance| [distance, None, None];
        let distances = match (self, bytes.len()) {
            (InstructionSet::X86, _) => only(x86(bytes)),
            (InstructionSet::Arm, 2) => only(thumb(bits)),
            (InstructionSet::Arm, _) => [a64(bits), a32(bits), wide_thumb(bits)],
            // c.jal has the fields of c.j.
            (InstructionSet::Riscv32, 2) if bits & 0xe003 == 0x2001 => only(riscv(bits | 0x8000)),
            (InstructionSet::Riscv32 | InstructionSet::Riscv64, _) => only(riscv(bits)),
            (InstructionSet::Other, _) => only(None),
        };
        distances.into_iter().flatten()
    }
}

/// Joins fields to a signed number. Each has its highest and its lowest bit, and the most significant comes first.
fn signed(bits: u32, fields: &[(u32, u32)]) -> i64 {
    let sign = -i64::from(bits >> fields[0].0 & 1);
    let positions = fields.iter().flat_map(|&(high, low)| (low..=high).rev());
    positions.fold(sign, |value, position| value << 1 | i64::from(bits >> position & 1))
}

fn x86(bytes: &[u8]) -> Option<i64> {
    let from_end: i64 = match *bytes {
        [0x70..=0x7f | 0xe0..=0xe3 | 0xeb, offset] => (offset as i8).into(),
        [0xe8 | 0xe9, a, b, c, d] | [0x67, 0xe8, a, b, c, d] | [0x0f, 0x80..=0x8f, a, b, c, d] => {
            i32::from_le_bytes([a, b, c, d]).into()
        }
        _ => return None,
    };
    Some(from_end + bytes.len() as i64)
}

fn thumb(bits: u32) -> Option<i64> {
    match bits {
        0xd000..=0xddff => Some(4 + 2 * signed(bits, &[(7, 0)])),
        0xe000..=0xe7ff => Some(4 + 2 * signed(bits, &[(10, 0)])),
        _ => None,
    }
}

/// Omits the branches and calls over more than 4 MiB.
fn wide_thumb(bits: u32) -> Option<i64> {
    match bits & 0xd000_f800 {
        0x8000_f000 => Some(4 + 2 * signed(bits, &[(10, 10), (27, 27), (29, 29), (5, 0), (26, 16)])),
        0x9000_f000 | 0xd000_f000 if !bits & 0x2800_0000 == 0 => {
            Some(4 + 2 * signed(bits, &[(10, 0), (26, 16)]))
        }
        _ => None,
    }
}

fn a32(bits: u32) -> Option<i64> {
    (bits >> 24 & 0xe == 0xa).then(|| 8 + 4 * signed(bits, &[(23, 0)]))
}

fn a64(bits: u32) -> Option<i64> {
    // b and bl; b.cond, cbz and cbnz; tbz and tbnz.
    let field = match bits >> 24 {
        0x14..=0x17 | 0x94..=0x97 => (25, 0),
        0x54 | 0x34 | 0x35 | 0xb4 | 0xb5 => (23, 5),
        0x36 | 0x37 | 0xb6 | 0xb7 => (18, 5),
        _ => return None,
    };
    Some(4 * signed(bits, &[field]))
}

fn riscv(bits: u32) -> Option<i64> {
    // jal; the branches; c.j; c.beqz and c.bnez.
    let fields: &[(u32, u32)] = match () {
        () if bits & 0x7f == 0x6f => &[(31, 31), (19, 12), (20, 20), (30, 21)],
        () if bits & 0x7f == 0x63 => &[(31, 31), (7, 7), (30, 25), (11, 8)],
        () if bits & 0xe003 == 0xa001 => {
            &[(12, 12), (8, 8), (10, 9), (6, 6), (7, 7), (2, 2), (11, 11), (5, 3)]
        }
        () if bits & 0xc003 == 0xc001 => &[(12, 12), (6, 5), (2, 2), (11, 10), (4, 3)],
        () => return None,
    };
    Some(2 * signed(bits, fields))
}
