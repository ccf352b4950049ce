//! A fast codec for pages of guest memory. It exploits that many 64-bit words are zero, repeat an earlier
//! word, or differ from one only in the low bits, as pointers do.
//!
//! This is WKdm (Wilson, Kaplan and Smaragdakis: The Case for Compressed Caching in Virtual Memory Systems,
//! USENIX 1999) with eight-byte words. The compressor branches only on zeros. LZ4 takes twice as long on such
//! pages, because the CPU cannot predict its matches.
//!
//! ```text
//! tags   two bits per word, starting at the lowest bits
//! then, for each word, depending on its tag:
//!   0    nothing; the word is zero
//!   1    the dictionary slot that holds the word
//!   2    the slot that holds the upper 6 bytes, then the low 2 bytes
//!   3    all 8 bytes of the word
//! ```
//! The dictionary has 256 slots, which start as zero. Each word of the page is stored in the slot that the
//! hash of its upper six bytes selects.

/// The size of a page in bytes.
pub const PAGE: usize = 4096;

const WORD: usize = 8;
/// The number of two-bit tags in a byte.
const TAGS_PER_BYTE: usize = 4;
const TAGS: usize = PAGE / WORD / TAGS_PER_BYTE;
/// The size of the output buffer of [`compress`]. It includes one spare word, because the compressor always
/// writes eight bytes, even for a word whose encoding is shorter.
pub const BUFFER_BYTES: usize = TAGS + PAGE + WORD;
/// The number of low bits that are ignored when choosing a word's dictionary slot.
const LOW: u32 = 16;
const LOW_BITS: u64 = (1 << LOW) - 1;
/// The encoded length of a word in bytes, indexed by its tag.
const LENGTHS: [usize; 4] = [0, 1, 3, WORD];
const WHOLE: u8 = 3;

struct Dictionary([u64; 256]);

impl Dictionary {
    /// Returns the slot of a word, using Fibonacci hashing.
    fn slot(word: u64) -> u8 {
        ((word >> LOW).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8
    }

    /// Stores a word in its slot, and returns the XOR of the word and the slot's previous value.
    fn put(&mut self, word: u64) -> u64 {
        std::mem::replace(&mut self.0[usize::from(Dictionary::slot(word))], word) ^ word
    }
}

/// Compresses a page into `buffer`, and returns the used part. The buffer need not be zeroed.
pub fn compress<'a>(page: &[u8; PAGE], buffer: &'a mut [u8; BUFFER_BYTES]) -> &'a [u8] {
    buffer[..TAGS].fill(0);
    let mut at = TAGS;
    let mut dictionary = Dictionary([0; 256]);
    for (byte, words) in page.as_chunks::<WORD>().0.as_chunks::<TAGS_PER_BYTE>().0.iter().enumerate() {
        // Skip groups of zero words quickly. Many pages consist mostly of zeros.
        if *words == [[0; WORD]; TAGS_PER_BYTE] {
            dictionary.put(0);
            continue;
        }
        let mut tags = 0;
        for (number, word) in words.iter().enumerate() {
            let word = u64::from_le_bytes(*word);
            let differs = dictionary.put(word);
            let near = 1 + u8::from(differs != 0) + u8::from(differs > LOW_BITS);
            let tag = if word == 0 { 0 } else { near };
            let short = u64::from(Dictionary::slot(word)) | (word & LOW_BITS) << 8;
            let encoded = if tag == WHOLE { word } else { short };
            buffer[at..at + WORD].copy_from_slice(&encoded.to_le_bytes());
            at += LENGTHS[usize::from(tag)];
            tags |= tag << (2 * number);
        }
        buffer[byte] = tags;
    }
    &buffer[..at]
}

/// Decompresses a page. Returns `None` if the input is invalid.
pub fn decompress(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut buffer = [0; BUFFER_BYTES];
    buffer.get_mut(..bytes.len())?.copy_from_slice(bytes);
    let mut page = Vec::with_capacity(PAGE);
    let mut at = TAGS;
    let mut dictionary = Dictionary([0; 256]);
    for word in 0..PAGE / WORD {
        let tag = buffer[word / TAGS_PER_BYTE] >> (word % TAGS_PER_BYTE * 2) & 3;
        let encoded = u64::from_le_bytes(*buffer.get(at..)?.first_chunk()?);
        let entry = dictionary.0[usize::from(encoded as u8)];
        let word = match tag {
            0 => 0,
            1 => entry,
            2 => entry & !LOW_BITS | encoded >> 8 & LOW_BITS,
            _ => encoded,
        };
        dictionary.put(word);
        page.extend_from_slice(&word.to_le_bytes());
        at += LENGTHS[usize::from(tag)];
    }
    (at == bytes.len()).then_some(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compressed(words: impl Fn(u64) -> u64) -> (Vec<u8>, usize) {
        let page: Vec<u8> = (0..512).flat_map(|i| words(i).to_le_bytes()).collect();
        let compressed = compress(page.first_chunk().expect("a page"), &mut [7; BUFFER_BYTES]).to_vec();
        assert_eq!(decompress(&compressed).as_ref(), Some(&page));
        let bytes = compressed.len();
        (compressed, bytes)
    }

    #[test]
    fn pages_round_trip_with_the_expected_size() {
        let noise = |i: u64| (i + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let zero = |_| 0_u64;
        for (words, expected) in [
            (&zero as &dyn Fn(u64) -> u64, 0),
            // The first word is stored in full, and the others are dictionary hits.
            (&|_| noise(1), 8 + 511),
            // Pointers into the same 64 KiB.
            (&|i| 0xffff_ffd6_0ff4_0000 + i * 24, 8 + 511 * 3),
            (&|i| if i % 2 == 0 { 0 } else { noise(i) }, 256 * 8),
            (&noise, 512 * 8),
            // Alternating zeros and ones. Each 1 takes three bytes, because it differs only in its low bits
            // from the zero in the dictionary.
            (&|i| i % 2, 256 * 3),
        ] {
            assert_eq!(compressed(words).1, TAGS + expected);
        }
    }

    #[test]
    fn rejects_invalid_input() {
        let (good, length) = compressed(|i| i * i);
        for bad in
            [&good[..length - 1], &good[..TAGS - 1], &[], &[&good[..], &[0]].concat(), &[3; 2 * BUFFER_BYTES]]
        {
            assert_eq!(decompress(bad), None);
        }
    }
}
