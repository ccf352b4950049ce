//! The address of stored data, in the journal or in the archive.

use serde::{Deserialize, Serialize};

/// This bit is set in a segment number to indicate that it identifies an archive object instead.
const ARCHIVE: u64 = 1 << 63;
/// The segment number of data that is stored with its row, in a table of cold rows.
const TABLE: u64 = 1 << 62;

/// Returns the archive object that `segment` refers to, or `None` if it is a journal segment.
pub fn object_of(segment: u64) -> Option<u64> {
    (segment & ARCHIVE != 0).then_some(segment & !ARCHIVE)
}

/// A byte range in the journal or in the archive, with its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Location {
    /// The number of the segment, or of the archive object if the highest bit is set.
    pub segment: u64,
    /// The offset of the first byte.
    pub offset: u32,
    /// The length in bytes.
    pub bytes: u32,
    /// The CRC32C of the bytes, which detects reads from a recycled or corrupt segment.
    pub crc: u32,
}

impl Location {
    /// An empty range, for use where there is no data.
    pub const NONE: Location = Location { segment: 0, offset: 0, bytes: 0, crc: 0 };

    /// Creates the location of a byte range in an archive object.
    pub fn in_archive(object: u64, offset: u32, bytes: u32, crc: u32) -> Location {
        Location { segment: ARCHIVE | object, offset, bytes, crc }
    }

    /// Returns the archive object that holds the bytes, or `None` if they are in the journal.
    pub fn object(&self) -> Option<u64> {
        object_of(self.segment)
    }

    /// Returns the location that the same bytes have once they are stored with their row in a table.
    pub fn in_table(self) -> Location {
        Location { segment: TABLE, offset: 0, ..self }
    }

    /// Returns whether the bytes are stored with their row in a table.
    pub fn is_in_table(&self) -> bool {
        self.segment == TABLE
    }

    /// Returns whether the segment and offset refer to the journal.
    pub fn is_in_journal(&self) -> bool {
        self.segment < TABLE
    }

    /// Returns the location of the subrange that starts at offset `from` and contains the bytes `part`.
    pub fn subrange(&self, from: usize, part: &[u8]) -> Location {
        Location {
            segment: self.segment,
            offset: self.offset + from as u32,
            bytes: part.len() as u32,
            crc: crc32c::crc32c(part),
        }
    }
}
