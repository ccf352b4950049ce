//! The aligned buffers through which direct I/O writes pass.
//!
//! The disk reads such a buffer directly, and needs a scatter-gather entry for each physically contiguous
//! piece. A large write from ordinary pages has hundreds of pieces, which slows a virtual disk considerably.
//! Large writes therefore use one shared buffer that consists of huge pages.

use memmap2::MmapMut;
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::sync::LazyLock;

/// The alignment that direct I/O requires of file offsets, lengths and buffer addresses, in bytes.
pub(super) const ALIGNMENT: usize = 4 << 10;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The size of the shared buffer. A longer write is split.
const SHARED_BYTES: usize = 2 * HUGE_PAGE_BYTES;
/// A write of at least this many bytes uses the shared buffer, unless another thread is using it.
const LARGE_WRITE_BYTES: usize = 64 << 10;

/// The mapping that contains the shared buffer, or `None` if it could not be created.
static SHARED: LazyLock<Option<Mutex<MmapMut>>> = LazyLock::new(|| {
    let mut map = MmapMut::map_anon(SHARED_BYTES + HUGE_PAGE_BYTES).ok()?;
    // Ignore errors, because the buffer also works with ordinary pages.
    #[cfg(target_os = "linux")]
    let _ = map.advise(memmap2::Advice::HugePage);
    // The kernel chooses the size of a page when it is first written.
    aligned(&mut map, HUGE_PAGE_BYTES, SHARED_BYTES).chunks_mut(HUGE_PAGE_BYTES).for_each(|page| page[0] = 1);
    Some(Mutex::new(map))
});

/// Allocates the journal's buffer for large writes now instead of on first use. A process that disables huge
/// pages should call this first.
pub fn allocate_write_buffer() {
    LazyLock::force(&SHARED);
}

/// A file's own buffer, which grows as needed.
#[derive(Debug, Default)]
pub(super) struct WriteBuffer(Vec<u8>);

impl WriteBuffer {
    /// Concatenates `parts` in aligned memory, and passes the result to `write` in one or more pieces. The
    /// length of each piece but the last is a multiple of [`ALIGNMENT`].
    pub(super) fn gather(
        &mut self,
        parts: &[IoSlice<'_>],
        write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if len >= LARGE_WRITE_BYTES
            && let Some(mut shared) = SHARED.as_ref().and_then(Mutex::try_lock)
        {
            return gather_in(aligned(&mut shared, HUGE_PAGE_BYTES, SHARED_BYTES), parts, write);
        }
        if self.0.len() < len + ALIGNMENT {
            self.0 = vec![0; len + ALIGNMENT];
        }
        gather_in(aligned(&mut self.0, ALIGNMENT, len), parts, write)
    }
}

/// Returns the first `len` bytes of `memory` that start at a multiple of `alignment`.
fn aligned(memory: &mut [u8], alignment: usize, len: usize) -> &mut [u8] {
    let address = memory.as_ptr() as usize;
    &mut memory[address.next_multiple_of(alignment) - address..][..len]
}

/// Copies `parts` into `buffer`, and calls `write` whenever the buffer is full, and at the end.
fn gather_in(
    buffer: &mut [u8],
    parts: &[IoSlice<'_>],
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut filled = 0;
    for part in parts {
        let mut rest = &part[..];
        while !rest.is_empty() {
            if filled == buffer.len() {
                write(buffer)?;
                filled = 0;
            }
            let (now, later) = rest.split_at(rest.len().min(buffer.len() - filled));
            buffer[filled..filled + now.len()].copy_from_slice(now);
            filled += now.len();
            rest = later;
        }
    }
    write(&buffer[..filled])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_parts_at_the_end_of_the_buffer() {
        let parts = [&b"abc"[..], b"", b"defghijkl", b"m"].map(IoSlice::new);
        let mut pieces = vec![];
        let collect = |piece: &[u8]| {
            pieces.push(String::from_utf8(piece.to_vec()).unwrap());
            Ok(())
        };
        gather_in(&mut [0; 4], &parts, collect).unwrap();
        assert_eq!(pieces, ["abcd", "efgh", "ijkl", "m"]);
    }
}
