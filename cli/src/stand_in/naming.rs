//! Names a recording after the guest that a QEMU command line runs, and numbers the guests of a name or a test.

use heddle_proto::Hash;
use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;

const NAME_CHARS_MAX: usize = 64;
/// The directory of the files that count the guests of each test.
const TESTS_DIR: &str = "tests";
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
    match count(&run_dir.join(format!("name-{name}"))) {
        Some(number @ 2..) => format!("{name}-{number}"),
        _ => name.into(),
    }
}

/// Counts a guest of `test`, and returns the number of earlier ones in this run of the command.
pub fn earlier_guests(run_dir: &Path, test: &str) -> u64 {
    let dir = run_dir.join(TESTS_DIR);
    let _may_exist = std::fs::create_dir(&dir);
    count(&dir.join(Hash::of(test.as_bytes()).to_string())).map_or(0, |count| count - 1)
}

/// Restarts the counts of [`earlier_guests`].
pub fn forget_tests(run_dir: &Path) {
    let _may_be_missing = std::fs::remove_dir_all(run_dir.join(TESTS_DIR));
}

/// Increments the count in a file, and returns it.
fn count(path: &Path) -> Option<u64> {
    // Appending is atomic, so the position after the write is the count.
    let mut file = File::options().create(true).append(true).open(path).ok()?;
    file.write_all(b".").and_then(|()| file.stream_position()).ok()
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
