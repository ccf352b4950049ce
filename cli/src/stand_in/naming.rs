//! Names a recording after the guest that a QEMU command line runs.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;

const NAME_CHARS_MAX: usize = 64;
/// The options that may identify a guest, best first, each with the property that holds the name or path.
const SOURCES: [(&str, Option<&str>); 10] = [
    ("name", Some("guest=")),
    ("kernel", None),
    ("device", Some("file=")),
    ("hda", None),
    ("cdrom", None),
    ("drive", Some("file=")),
    ("blockdev", Some("filename=")),
    ("sd", None),
    ("bios", None),
    ("pflash", None),
];

/// Returns the value of `-name`, or the name of the guest's main file without its extension.
pub fn guest_name(arguments: &[String]) -> String {
    let found = SOURCES.iter().find_map(|(option, key)| {
        let values = arguments.windows(2).filter(|pair| pair[0].trim_start_matches('-') == *option);
        values.map(|pair| pair[1].as_str()).filter(|value| !value.contains("if=pflash")).find_map(|value| {
            let property =
                key.map_or(Some(value), |key| value.split(',').find_map(|part| part.strip_prefix(key)));
            match *option {
                "name" => property.or(value.split(',').next().filter(|first| !first.contains('='))),
                _ => Path::new(property?)
                    .file_stem()?
                    .to_str()
                    .filter(|stem| !["none", "default"].contains(stem)),
            }
        })
    });
    let is_plain = |c: &char| c.is_alphanumeric() || "._+-".contains(*c);
    let name: String = found
        .unwrap_or_default()
        .chars()
        .take(NAME_CHARS_MAX)
        .map(|c| Some(c).filter(is_plain).unwrap_or('-'))
        .collect();
    Some(name.trim_matches(['-', '.'])).filter(|name| !name.is_empty()).unwrap_or("guest").into()
}

/// Returns `name` for the first guest of a run that asks for it, and `name-2`, `name-3` and so on for later ones.
pub fn numbered(run_dir: &Path, name: &str) -> String {
    // Appending is atomic, so the position after the write counts the guests.
    let count =
        File::options().create(true).append(true).open(run_dir.join(format!("name-{name}"))).and_then(
            |mut file| {
                file.write_all(b".")?;
                file.stream_position()
            },
        );
    match count {
        Ok(number @ 2..) => format!("{name}-{number}"),
        _ => name.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_a_guest_after_its_main_file() {
        for (line, name) in [
            ("-bios qboot.rom -kernel x86/vmexit.flat", "vmexit"),
            ("-kernel k -name guest=web/1,debug-threads=on", "web-1"),
            ("-name debug-threads=on -bios u-boot.bin", "u-boot"),
            ("-drive if=pflash,file=OVMF.fd -drive format=raw,file=/tmp/root.img", "root"),
            ("-bios none -device virtio-rng -device loader,file=fw.elf", "fw"),
            ("-bios none", "guest"),
        ] {
            assert_eq!(guest_name(&line.split(' ').map(String::from).collect::<Vec<_>>()), name);
        }
    }
}
