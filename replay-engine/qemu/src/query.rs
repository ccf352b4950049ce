//! Recognizes the command lines that ask QEMU a question instead of running a guest.

/// Options that make QEMU print something and exit.
const QUESTIONS: [&str; 5] = ["h", "help", "version", "audio-help", "dump-vmstate"];
/// Options whose value is free text or a file name, and so may be any word.
const TEXTS: [&str; 12] = [
    "append",
    "name",
    "kernel",
    "initrd",
    "bios",
    "dtb",
    "D",
    "pidfile",
    "fw_cfg",
    "smbios",
    "semihosting-config",
    "loadvm",
];

/// Returns whether QEMU answers these arguments without running a guest: a request for help, for its version or for a
/// device tree, or a monitor session with the empty machine.
pub fn is_query(arguments: &[String]) -> bool {
    let mut is_empty_machine = false;
    let mut has_program = false;
    let mut arguments = arguments.iter().peekable();
    while let Some(argument) = arguments.next() {
        let Some(name) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else { continue };
        if QUESTIONS.contains(&name) {
            return true;
        }
        if TEXTS.contains(&name) {
            has_program |= name == "kernel";
            arguments.next();
            continue;
        }
        let Some(value) = arguments.next_if(|value| !value.starts_with('-')) else { continue };
        let is_machine = name == "M" || name == "machine";
        for part in value.split(',') {
            let (key, word) = part.split_once('=').unwrap_or(("type", part));
            let is_choice = ["type", "model", "format", "driver"].contains(&key);
            if (is_choice && (word == "help" || word == "?")) || (is_machine && key == "dumpdtb") {
                return true;
            }
            if is_machine && key == "type" {
                is_empty_machine = word == "none";
            }
            has_program |= name == "device" && word == "loader";
        }
    }
    is_empty_machine && !has_program
}

#[cfg(test)]
mod tests {
    fn is_query(line: &str) -> bool {
        super::is_query(&line.split(' ').map(String::from).collect::<Vec<_>>())
    }

    #[test]
    fn recognizes_questions() {
        for line in [
            "--version",
            "-nographic -h",
            "-machine virt -device ?",
            "-device e1000,help",
            "-nic model=help",
            "-S -M none,accel=tcg -qmp stdio",
            "-machine virt,dumpdtb=virt.dtb",
        ] {
            assert!(is_query(line), "{line}");
        }
    }

    #[test]
    fn text_that_looks_like_a_question_is_not_one() {
        for line in [
            "-kernel k -append help",
            "-kernel k -append --help",
            "-drive file=help",
            "-display none -nic none",
            "-M none -device loader,file=k",
        ] {
            assert!(!is_query(line), "{line}");
        }
    }
}
