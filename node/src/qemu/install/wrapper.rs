//! Stores the options that a wrapper script adds to QEMU's command line, which are not part of a build's name.
//!
//! Releases before 0.8.0 did not store these options, so an empty list could mean either "none" or "unknown". New recordings
//! therefore carry a mark, which says that their list is complete. The mark is a redundant `-icount` option, for the reasons
//! given in [`crate::qemu::process::heap`].

use crate::qemu::install::builds::QemuBuild;
use heddle_proto::Manifest;
use heddle_qemu::allowlist;

const OPTION: &str = ",sleep=on";
/// The number of times that [`OPTION`] ends a marked `-icount`. Earlier releases wrote it up to three times.
const REPEATS: usize = 4;

/// Returns the `-icount` options for a new recording, which stores the options of its wrapper.
pub(crate) fn with_wrapper_mark(mut icount: String) -> String {
    while !is_marked(&icount) {
        icount.push_str(OPTION);
    }
    icount
}

/// Returns the options that a wrapper added for `recording`, or `None` if they are unknown.
pub(crate) fn recorded_options(recording: &Manifest) -> Option<Vec<String>> {
    let spec = recording.qemu()?;
    let options = Vec::from_iter(spec.program.split('\n').skip(1).map(String::from));
    (is_marked(&spec.icount) || !options.is_empty()).then_some(options)
}

fn is_marked(icount: &str) -> bool {
    icount.ends_with(&OPTION.repeat(REPEATS))
}

impl QemuBuild {
    /// Returns the value of [`QemuSpec::program`](heddle_proto::qemu::QemuSpec::program) for a new recording.
    pub(crate) fn recorded_program(&self) -> String {
        [std::slice::from_ref(&self.binary_name), &self.wrapper_options].concat().join("\n")
    }

    /// Returns the options that this program gets from `recording` in the place of a wrapper, before the recorded arguments.
    ///
    /// They must pass the allowlist, because anyone can write a recording. An option that the arguments have too is left
    /// out, because the order of the two is unknown.
    pub(crate) fn borrowed_options(&self, recording: &Manifest) -> Vec<String> {
        let options =
            recorded_options(recording).filter(|_| self.wrapper_options.is_empty()).unwrap_or_default();
        let Some(spec) = recording.qemu() else { return vec![] };
        let is_usable =
            |option: &&[String]| allowlist::check(option).is_ok() && !spec.arguments.contains(&option[0]);
        options.chunk_by(|_, next| !next.starts_with('-')).filter(is_usable).flatten().cloned().collect()
    }

    /// Returns whether this program replays `recording` with other options than its wrapper added.
    pub(crate) fn replays_with_other_options(&self, recording: &Manifest) -> bool {
        let borrowed = self.borrowed_options(recording);
        self.has_other_options(recording)
            && (borrowed.is_empty() || Some(borrowed) != recorded_options(recording))
    }

    /// Returns the note for a guest that this program has run although it [has other options](QemuBuild::has_other_options).
    pub(crate) fn other_options_remark(&self) -> String {
        let program = self.recorded_program().replace('\n', " ");
        format!("the guest ran with `{program}`, which has other options than the recorded program")
    }

    /// Returns whether this program is known to add other options than the one that made `recording`.
    pub fn has_other_options(&self, recording: &Manifest) -> bool {
        recorded_options(recording).is_some_and(|options| options != self.wrapper_options)
    }
}
