//! Unpacks kernels that are compressed or wrapped in a boot image, as distributions ship them.
//!
//! QEMU leaves this to its boards and firmware. Heddle unpacks the kernel before storing it, so that a recording
//! contains the bytes that its guest ran.

use super::{BadFile, file_error};
use crate::files::blocks::IMAGE_BYTES_MAX;
use bytes::Bytes;
use std::io::Read;
use std::path::Path;

/// The limit on nested wrappers and compression layers.
const LAYERS_MAX: usize = 4;
/// The offset of the two fields in an EFI zboot header that give the payload's position and length (see
/// Linux's `include/linux/efi.h`).
const ZBOOT_PAYLOAD: usize = 8;
/// The offset of the field in a zboot header that names the compression algorithm.
const ZBOOT_COMPRESSION: usize = 24;
const ZBOOT_HEADER_BYTES: usize = 56;
/// The length of a uImage header, which the payload follows directly (see U-Boot's `image.h`).
const UIMAGE_HEADER_BYTES: usize = 64;
/// The offset of the field in a uImage header that gives the payload's length.
const UIMAGE_LENGTH: usize = 12;

/// The outermost format of a kernel file.
enum Layer {
    Gzip,
    Zstd,
    /// A boot image, with the offset and length of its payload.
    Wrapped(usize, usize),
    /// A compression format that Heddle cannot read, with advice for the user.
    Unsupported(&'static str),
}

/// Returns the kernel inside the contents of the file `name`. A plain kernel is returned unchanged.
pub fn unpack(name: &str, mut bytes: Bytes) -> Result<Bytes, BadFile> {
    let path = Path::new(name);
    for _ in 0..LAYERS_MAX {
        let Some(layer) = outer_layer(&bytes) else { return Ok(bytes) };
        bytes = match layer {
            Layer::Gzip => decompress(path, flate2::read::MultiGzDecoder::new(&bytes[..]))?,
            Layer::Zstd => {
                let decoder = zstd::stream::read::Decoder::with_buffer(&bytes[..])
                    .map_err(|error| file_error(path, error))?;
                decompress(path, decoder.single_frame())?
            }
            Layer::Wrapped(offset, length) => {
                let end = offset.saturating_add(length);
                if length == 0 || end > bytes.len() {
                    let reason = format!(
                        "the file is truncated: its kernel ends at byte {end}, but it has {} bytes",
                        bytes.len()
                    );
                    return Err(file_error(path, reason));
                }
                bytes.slice(offset..end)
            }
            Layer::Unsupported(advice) => {
                return Err(file_error(
                    path,
                    format!("unsupported compression; unpack the kernel first ({advice})"),
                ));
            }
        };
    }
    Err(file_error(
        path,
        format!("the file has {LAYERS_MAX} or more nested wrappers, so it is probably not a kernel"),
    ))
}

fn outer_layer(bytes: &[u8]) -> Option<Layer> {
    let little = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?) as usize);
    let big = |at: usize| Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?) as usize);
    Some(match bytes {
        [0x1f, 0x8b, 8, ..] => Layer::Gzip,
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Layer::Zstd,
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Layer::Unsupported("xz -d"),
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] => Layer::Unsupported("bzip2 -d"),
        [0x02, 0x21, 0x4c, 0x18, ..] | [0x04, 0x22, 0x4d, 0x18, ..] => Layer::Unsupported("lz4 -d"),
        [0x89, b'L', b'Z', b'O', 0, ..] => Layer::Unsupported("lzop -d"),
        [0x5d, 0, 0, ..] => Layer::Unsupported("xz --format=lzma -d"),
        [b'M', b'Z', _, _, b'z', b'i', b'm', b'g', ..] if bytes.len() > ZBOOT_HEADER_BYTES => {
            let kind = bytes[ZBOOT_COMPRESSION..].split(|byte| *byte == 0).next().unwrap_or_default();
            match kind {
                b"gzip" | b"zstd" | b"zstd22" => {
                    Layer::Wrapped(little(ZBOOT_PAYLOAD)?, little(ZBOOT_PAYLOAD + 4)?)
                }
                _ => Layer::Unsupported("only gzip and zstd are supported in a zboot image"),
            }
        }
        [0x27, 0x05, 0x19, 0x56, ..] => Layer::Wrapped(UIMAGE_HEADER_BYTES, big(UIMAGE_LENGTH)?),
        _ => return None,
    })
}

fn decompress(path: &Path, decoder: impl Read) -> Result<Bytes, BadFile> {
    let mut kernel = vec![];
    let read = decoder.take(IMAGE_BYTES_MAX + 1).read_to_end(&mut kernel);
    read.map_err(|error| file_error(path, format!("the compressed data is damaged: {error}")))?;
    if kernel.len() as u64 > IMAGE_BYTES_MAX {
        return Err(file_error(path, format!("the unpacked kernel is larger than {IMAGE_BYTES_MAX} bytes")));
    }
    Ok(kernel.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Result;
    use std::io::Write;

    const KERNEL: &[u8] = b"\x7fELF, or an Image";

    fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
        let mut encoder = flate2::write::GzEncoder::new(vec![], flate2::Compression::fast());
        encoder.write_all(bytes)?;
        Ok(encoder.finish()?)
    }

    fn zboot(kind: &str, payload: &[u8]) -> Vec<u8> {
        let mut head = b"MZ\0\0zimg".to_vec();
        head.extend_from_slice(&100u32.to_le_bytes());
        head.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        head.resize(ZBOOT_COMPRESSION, 0);
        head.extend_from_slice(kind.as_bytes());
        head.resize(100, 0);
        [&head[..], payload, b"certificates"].concat()
    }

    fn uimage(payload: &[u8]) -> Vec<u8> {
        let mut head = vec![0x27, 0x05, 0x19, 0x56];
        head.resize(UIMAGE_LENGTH, 0);
        head.extend_from_slice(&(payload.len() as u32).to_be_bytes());
        head.resize(UIMAGE_HEADER_BYTES, 0);
        [&head[..], payload].concat()
    }

    #[test]
    fn unpacks_compressed_and_wrapped_kernels() -> Result<()> {
        let packed = [
            KERNEL.to_vec(),
            gzip(KERNEL)?,
            zstd::encode_all(KERNEL, 1)?,
            zboot("gzip", &gzip(KERNEL)?),
            zboot("zstd22", &zstd::encode_all(KERNEL, 1)?),
            uimage(KERNEL),
            uimage(&gzip(KERNEL)?),
        ];
        for bytes in packed {
            assert_eq!(unpack("kernel", bytes.clone().into())?, KERNEL, "{bytes:?}");
        }
        Ok(())
    }

    #[test]
    fn rejects_unsupported_and_damaged_kernels() -> Result<()> {
        let mut truncated = gzip(KERNEL)?;
        truncated.truncate(20);
        let cases = [
            (b"\xfd7zXZ\0".to_vec(), "xz -d"),
            (zboot("lzma", b"x"), "gzip and zstd"),
            (uimage(KERNEL)[..70].to_vec(), "is truncated"),
            (truncated, "damaged"),
            (uimage(&uimage(&uimage(&uimage(&uimage(KERNEL))))), "wrapper"),
        ];
        for (bytes, expected) in cases {
            let result = unpack("kernel", bytes.into()).map_err(|error| error.to_string());
            assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{expected}: {result:?}");
        }
        Ok(())
    }
}
