//! Takes the RAM pages out of a VM state while reading it, so that the whole state need not be in memory.

use super::{BLOCKS_MAX, END, PAGE};
use std::io::Read;

/// The name, instance and version with which the RAM section starts.
const RAM_START: &[u8] = b"\x03ram\0\0\0\0\0\0\0\x04";
/// An upper bound for the size of the parts before that section.
const HEAD_BYTES_MAX: usize = 4096;

/// Receives the pages that are not zero.
pub trait PageSink {
    /// Returns the buffer for page number `page` of the RAM block that has this name and size.
    fn buffer(&mut self, block: &(String, u64), page: u32) -> &mut [u8; PAGE];
}

/// Passes the pages of the state in `input` to `sink`, and returns the same state with RAM that is all zeros.
///
/// This handles only the usual layout, in which each page has 4 KiB and appears once, and no other section interrupts the RAM's. It
/// returns `None` for any other, or if reading fails. The page size is at the end of a state, so the caller must parse the result and
/// check [`VmState::page_size`](super::VmState::page_size) before it trusts the pages.
pub fn extract_pages(input: impl Read, sink: &mut impl PageSink) -> Option<Vec<u8>> {
    let mut stream = Stream { input, kept: vec![], blocks: vec![], last_page: None };
    while !stream.kept.ends_with(RAM_START) {
        stream.keep::<1>().filter(|_| stream.kept.len() < HEAD_BYTES_MAX)?;
    }
    let id = *stream.kept[..stream.kept.len() - RAM_START.len()].last_chunk::<4>()?;
    let mut is_last = false;
    loop {
        stream.read_section(sink)?;
        (stream.keep()? == [END] && stream.keep()? == id).then_some(())?;
        if is_last {
            break;
        }
        let mut kind = stream.keep()?;
        // A migration command without data.
        if kind == [0x08] {
            stream.keep::<4>()?.ends_with(&[0, 0]).then_some(())?;
            kind = stream.keep()?;
        }
        (matches!(kind, [0x02 | 0x03]) && stream.keep()? == id).then_some(())?;
        is_last = kind == [0x03];
    }
    stream.input.read_to_end(&mut stream.kept).ok()?;
    Some(stream.kept)
}

struct Stream<R> {
    input: R,
    /// The state so far, without its pages.
    kept: Vec<u8>,
    blocks: Vec<(String, u64)>,
    /// The block and the address of the latest page.
    last_page: Option<(usize, u64)>,
}

impl<R: Read> Stream<R> {
    fn read<const N: usize>(&mut self) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).ok().map(|()| bytes)
    }

    fn keep<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.read().inspect(|bytes| self.kept.extend_from_slice(bytes))
    }

    fn read_name(&mut self) -> Option<String> {
        let mut name = vec![0; self.read::<1>()?[0].into()];
        self.input.read_exact(&mut name).ok()?;
        String::from_utf8(name).ok()
    }

    /// Reads the data of one RAM section.
    fn read_section(&mut self, sink: &mut impl PageSink) -> Option<()> {
        loop {
            let word = u64::from_be_bytes(self.read()?);
            let flags = word % PAGE as u64;
            let address = word - flags;
            match flags {
                0x02 | 0x08 | 0x22 | 0x28 => self.read_page(address, flags, sink)?,
                0x04 => {
                    self.kept.extend(word.to_be_bytes());
                    self.read_blocks(address)?;
                }
                0x10 => {
                    self.kept.extend(word.to_be_bytes());
                    return Some(());
                }
                _ => return None,
            }
        }
    }

    fn read_blocks(&mut self, mut total_bytes: u64) -> Option<()> {
        while total_bytes > 0 {
            let name = self.read_name().filter(|_| self.blocks.len() < BLOCKS_MAX)?;
            super::assemble::put_name(&mut self.kept, &name);
            let bytes = u64::from_be_bytes(self.keep()?);
            total_bytes = total_bytes.checked_sub(bytes)?;
            self.blocks.push((name, bytes));
        }
        Some(())
    }

    fn read_page(&mut self, address: u64, flags: u64, sink: &mut impl PageSink) -> Option<()> {
        let block = if flags & 0x20 == 0 {
            let name = self.read_name()?;
            self.blocks.iter().position(|(known, _)| *known == name)?
        } else {
            self.last_page?.0
        };
        let is_new = self.last_page.replace((block, address)) < Some((block, address));
        (is_new && address < self.blocks[block].1).then_some(())?;
        if flags & 0x08 == 0 {
            return (self.read()? == [0]).then_some(());
        }
        let page = u32::try_from(address / PAGE as u64).ok()?;
        self.input.read_exact(sink.buffer(&self.blocks[block], page)).ok()
    }
}
