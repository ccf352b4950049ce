//! Recognizes the console text that changes with every release of a program: its version, and the messages in which Linux
//! describes itself and the machine. This module does no I/O.

use super::{CHECKSUMS, Line, MASK, regex};
use regex_lite::{Captures, Regex};
use std::sync::LazyLock;

/// The kernel's banner, or the output of `uname -a`, from the version on.
static KERNEL_VERSION: LazyLock<Regex> = LazyLock::new(|| regex(r"\bLinux \S+ \d+\.\d+\.\d+\S* .*#\d+.*"));

static VERSIONS: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?xi)
        (?P<word> \b(version|release|u-boot(\ spl)?) [\ :=]+) v?\d\w*([.+~-]\w+)*
        | (?P<build> \b(build|commit) [\ :=]+) (\#\d+|[0-9a-f]{7,40})\b
        | \bv\d+\.\d\w*([.+~-]\w+)*
        | (?P<before> ^|[^\w.]) \d+\.\d+\.\d+ ([+~-]?[a-z]\w*([.+~-]\w+)*|([+~-]\w+)([.+~-]\w+)*|(?P<after> $|[^\w.]))  # but no IP address
        ",
    )
});

/// The results that a version may be followed by without a space.
static VERDICTS: LazyLock<Regex> = LazyLock::new(|| regex(r"(?i)(\b|_)(pass(ed)?|fail(ed|ure)?|ok|error)\b"));

/// The id of a commit, which counts only in a line that has a version.
static COMMITS: LazyLock<Regex> = LazyLock::new(|| regex(r"\(g?[0-9a-f]{7,40}(-dirty)?\)"));

/// The last line of a boot.
static BOOT_END: LazyLock<Regex> = LazyLock::new(|| regex(r"Run \S+ as init process"));

/// The start of KUnit's results, which come before that line.
static KUNIT: LazyLock<Regex> = LazyLock::new(|| regex(r"\bK?TAP version \d"));

/// The start of a message of the kernel.
static KERNEL_MESSAGE: LazyLock<Regex> = LazyLock::new(|| regex(r"^\[ *\d+\.\d{3,9} *\]"));

/// The routine messages that the kernel may print after [`BOOT_END`].
static ROUTINE_MESSAGE: LazyLock<Regex> = LazyLock::new(|| {
    regex(r"\] ((tsc|clocksource|random|hrtimer|input|perf|sched_clock): |Freeing |Write protecting )")
});

/// The routine messages that have one of the [`RESULT_WORDS`], or that come after the boot and differ between releases.
static HARMLESS_MESSAGE: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"fail to add MMCONFIG|Correctable Errors collector|alg: self-tests for .* passed$|Preparing to enter system sleep",
    )
});

/// The last messages of a PC's firmware. A timer decides whether it prints their last character before the guest starts.
static HANDOVER: LazyLock<Regex> =
    LazyLock::new(|| regex(r"^(Booting from ROM\.*|Probing EDD \(edd=off to disable\)\.\.\. ok?)"));

/// The words with which a kernel reports a result or a problem.
static RESULT_WORDS: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?xi) fail | error | corrupt | mismatch | test | warning: | time(d\ )?out | hung | stall(s|ed)?\b | call\ trace
        | (\b|_)(pass(ed)?|ok|success\w*|bug|oops|panic|cannot|can't|unable|invalid|bad|wrong)\b",
    )
});

/// Removes the firmware's last message from the start of a line.
pub fn without_handover(line: &str) -> String {
    HANDOVER.replace(line, "").into_owned()
}

/// Masks the versions in a line.
pub fn mask_versions(line: String) -> String {
    let mask = |found: &Captures<'_>| {
        let part = |name| found.name(name).map_or("", |part| part.as_str());
        match VERDICTS.is_match(&found[0]) {
            true => found[0].to_string(),
            false => [part("word"), part("build"), part("before"), MASK, part("after")].concat(),
        }
    };
    let masked = KERNEL_VERSION.replace(&line, mask);
    let masked = VERSIONS.replace_all(&masked, mask);
    match masked == line || CHECKSUMS.is_match(&line) {
        true => masked.into_owned(),
        false => COMMITS.replace_all(&masked, MASK).into_owned(),
    }
}

/// Marks the messages of Linux. Those of its boot are incidental unless they report a result or a problem.
pub fn mark_kernel_messages(lines: &mut [Line]) {
    let mut boot_start = None;
    let mut has_timestamps = None;
    for at in 0..lines.len() {
        let line = &mut lines[at];
        let has_timestamp = KERNEL_MESSAGE.is_match(&line.text);
        // A program may print the banner too.
        if line.text.contains("Linux version ") && (has_timestamp || has_timestamps.is_none()) {
            boot_start = Some(at);
            has_timestamps = Some(has_timestamp);
        }
        line.may_move = has_timestamp && has_timestamps.is_some();
        let is_routine = || ROUTINE_MESSAGE.is_match(&line.text) && !RESULT_WORDS.is_match(&line.text);
        line.is_incidental = line.may_move && (is_routine() || HARMLESS_MESSAGE.is_match(&line.text));
        // Without its end, a boot cannot be told from the output that follows it.
        let is_end =
            |_: &mut usize| BOOT_END.is_match(&line.text) || (has_timestamp && KUNIT.is_match(&line.text));
        let Some(start) = boot_start.take_if(is_end) else { continue };
        for line in lines[start..at].iter_mut().filter(|line| line.may_move || has_timestamps == Some(false))
        {
            line.is_incidental |= !RESULT_WORDS.is_match(&line.text);
        }
    }
}
