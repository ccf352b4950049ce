//! Decides when a guest receives console input, from its output and its icount. This module does no I/O.
//!
//! A script is a list of inputs, each with a [`Cue`]. For `--prompt`, the cue is the prompt. For a rerun, it is the
//! end of the line that the original guest had printed when it received the input. A rerun's cues leave out digits,
//! spaces and the punctuation of timestamps, so that they still match when times and counts differ.

use heddle_proto::run::Cue;
use heddle_replay_engine::io::InputScript;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum length of the text of a rerun's cue.
const CUE_BYTES_MAX: usize = 40;
/// A rerun stops waiting for a cue once the guest has been silent for this many times as many instructions as the
/// original guest needed to reach the cue.
const CUE_TIMEOUT_FACTOR: u64 = 4;
/// The lower bound of that wait, in instructions.
const CUE_TIMEOUT_MIN: u64 = 50_000_000;
/// The amount of console output whose icounts are kept.
pub const TIMED_BYTES_MAX: usize = 4 << 20;

/// Returns whether a byte is part of a rerun's cues.
fn is_significant(byte: u8) -> bool {
    byte == b'\n' || (byte.is_ascii_graphic() && !byte.is_ascii_digit() && !b"[].".contains(&byte))
}

/// Counts the appearances of a text in a stream of bytes.
#[derive(Clone, Debug, Default)]
pub struct TextCounter {
    text: Vec<u8>,
    recent: VecDeque<u8>,
    count: u64,
    /// Whether to skip the bytes that a rerun's cues leave out.
    is_lenient: bool,
}

impl TextCounter {
    /// Creates a counter for exactly this text.
    pub fn exact(text: &str) -> TextCounter {
        TextCounter { text: text.into(), ..TextCounter::default() }
    }

    /// Creates a counter for the text of a rerun's cue.
    pub fn lenient(text: &str) -> TextCounter {
        TextCounter { is_lenient: true, ..TextCounter::exact(text) }
    }

    /// Adds a byte, and returns the number of appearances so far. An empty text never appears.
    pub fn push(&mut self, byte: u8) -> u64 {
        if self.text.is_empty() || (self.is_lenient && !is_significant(byte)) {
            return self.count;
        }
        if self.recent.len() == self.text.len() {
            self.recent.pop_front();
        }
        self.recent.push_back(byte);
        if self.text.last() == Some(&byte) && self.recent.iter().eq(&self.text) {
            self.count += 1;
        }
        self.count
    }
}

/// Describes the end of `output` as a cue without an offset. Also returns the index of the byte that completes the
/// cue, or `None` if the cue's text is empty.
pub fn cue_at_end_of(output: &[u8]) -> (Cue, Option<usize>) {
    let Some(last) = output.iter().rposition(|byte| is_significant(*byte)) else {
        return (Cue::default(), None);
    };
    // Take the last line that is not blank, and the line break before it, so that the cue matches only whole lines.
    let mut text = vec![];
    for byte in output.iter().rev().copied().filter(|byte| is_significant(*byte)).take(CUE_BYTES_MAX) {
        let starts_line = byte == b'\n' && text.iter().any(|byte| *byte != b'\n');
        text.push(byte);
        if starts_line {
            break;
        }
    }
    let text: String = text.into_iter().rev().map(char::from).collect();
    let mut counter = TextCounter::lenient(&text);
    let count = output.iter().fold(0, |_, byte| counter.push(*byte));
    (Cue { text, count, offset: 0 }, Some(last))
}

/// One input and the point at which it is due.
#[derive(Clone, Debug)]
struct Step {
    /// The text counts from the previous cue. If the text is empty, the offset counts from the previous input.
    cue: Cue,
    /// The number of instructions without output after which the input is sent even though its cue is missing.
    /// `None` waits for ever.
    timeout: Option<u64>,
    data: Vec<u8>,
}

/// The console input of one run.
#[derive(Clone, Debug, Default)]
pub struct Script {
    /// The steps whose cues have appeared, each with the icount of that appearance, or `None` for an empty cue.
    ready: VecDeque<(Option<u64>, Step)>,
    /// The steps whose cues have not appeared yet.
    waiting: VecDeque<Step>,
    /// Searches for the cue of the first waiting step.
    counter: TextCounter,
    is_lenient: bool,
    last_input_icount: u64,
    last_output_icount: u64,
    has_missed_cue: bool,
    /// The icounts of the first [`TIMED_BYTES_MAX`] bytes of output.
    output_icounts: Vec<u64>,
}

impl Script {
    /// Creates a script that sends each of `inputs` after the next appearance of `prompt`, or at once if the prompt is
    /// empty. `delay` returns a further number of instructions to wait before each input.
    pub fn prompted(inputs: Vec<Vec<u8>>, prompt: &str, mut delay: impl FnMut() -> u64) -> Script {
        let steps = inputs.into_iter().filter(|data| !data.is_empty()).map(|data| Step {
            cue: Cue { text: prompt.into(), count: 1, offset: delay() },
            timeout: None,
            data,
        });
        Script::new(steps.collect(), false)
    }

    /// Creates a script that repeats the input of a recorded run. `inputs` holds each input with its icount, and
    /// `icounts` holds the icount of each byte of `console`.
    pub fn recorded(inputs: &[(u64, Vec<u8>)], console: &[u8], icounts: &[u64]) -> Script {
        let mut steps = VecDeque::new();
        let mut searched = 0;
        let mut previous_input = 0;
        for (icount, data) in inputs {
            let printed = icounts.partition_point(|at| at < icount).clamp(searched, console.len());
            let (mut cue, last) = cue_at_end_of(&console[searched..printed]);
            let start = last.map_or(previous_input, |last| icounts[searched + last]);
            cue.offset = icount.saturating_sub(start);
            let timeout = start.saturating_sub(previous_input).saturating_mul(CUE_TIMEOUT_FACTOR);
            steps.push_back(Step { cue, timeout: Some(timeout.max(CUE_TIMEOUT_MIN)), data: data.clone() });
            searched = last.map_or(printed, |last| searched + last + 1);
            previous_input = *icount;
        }
        Script::new(steps, true)
    }

    fn new(waiting: VecDeque<Step>, is_lenient: bool) -> Script {
        let mut script = Script { waiting, is_lenient, ..Script::default() };
        script.search_next_cue();
        script
    }

    /// Moves the steps without a cue text to `ready`, and starts to search for the next cue.
    fn search_next_cue(&mut self) {
        while let Some(step) = self.waiting.pop_front_if(|step| step.cue.text.is_empty()) {
            self.ready.push_back((None, step));
        }
        let text = self.waiting.front().map_or("", |step| &step.cue.text);
        self.counter = TextCounter { is_lenient: self.is_lenient, ..TextCounter::exact(text) };
    }

    /// Returns whether all input has been sent.
    pub fn is_finished(&self) -> bool {
        self.ready.is_empty() && self.waiting.is_empty()
    }

    /// Returns whether the cue of the next input has appeared, so that only its offset remains.
    pub fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns whether any input was sent although the guest had not printed its cue.
    pub fn has_missed_cue(&self) -> bool {
        self.has_missed_cue
    }

    /// Removes and returns the icounts of the console output.
    pub fn take_output_icounts(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.output_icounts)
    }
}

impl InputScript for Script {
    fn printed(&mut self, icount: u64, byte: u8) {
        self.last_output_icount = icount;
        if self.output_icounts.len() < TIMED_BYTES_MAX {
            self.output_icounts.push(icount);
        }
        let count = self.counter.push(byte);
        if let Some(step) = self.waiting.pop_front_if(|step| count >= step.cue.count) {
            self.ready.push_back((Some(icount), step));
            self.search_next_cue();
        }
    }

    fn due_icount(&self) -> Option<u64> {
        match self.ready.front() {
            Some((cue_icount, step)) => {
                Some(cue_icount.unwrap_or(self.last_input_icount).saturating_add(step.cue.offset))
            }
            None => {
                let last_activity = self.last_output_icount.max(self.last_input_icount);
                Some(last_activity.saturating_add(self.waiting.front()?.timeout?))
            }
        }
    }

    fn take(&mut self, icount: u64) -> Vec<u8> {
        self.last_input_icount = icount;
        if let Some((_, step)) = self.ready.pop_front() {
            return step.data;
        }
        let Some(step) = self.waiting.pop_front() else { return vec![] };
        self.has_missed_cue = true;
        self.search_next_cue();
        step.data
    }
}

/// A script that the emulator and the supervisor of a run both use.
#[derive(Clone, Debug)]
pub struct SharedScript(Arc<Mutex<Script>>);

impl SharedScript {
    /// Shares a script.
    pub fn new(script: Script) -> SharedScript {
        SharedScript(Arc::new(Mutex::new(script)))
    }

    /// Locks the script.
    pub fn lock(&self) -> MutexGuard<'_, Script> {
        self.0.lock()
    }
}

impl InputScript for SharedScript {
    fn printed(&mut self, icount: u64, byte: u8) {
        self.lock().printed(icount, byte);
    }

    fn due_icount(&self) -> Option<u64> {
        self.lock().due_icount()
    }

    fn take(&mut self, icount: u64) -> Vec<u8> {
        self.lock().take(icount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns icounts that advance by 10 for each byte.
    fn icounts(console: &[u8]) -> Vec<u64> {
        (1..=console.len() as u64).map(|index| index * 10).collect()
    }

    /// Prints the console at the pace of [`icounts`], and returns the inputs that the script sends.
    fn play(mut script: Script, console: &[u8]) -> Vec<(u64, Vec<u8>)> {
        let mut sent = vec![];
        for (icount, byte) in
            icounts(console).into_iter().map(Some).chain([None]).zip(console.iter().chain(&[0]))
        {
            while let Some(due) = script.due_icount().filter(|due| icount.is_none_or(|icount| *due <= icount))
            {
                sent.push((due, script.take(due)));
            }
            script.printed(icount.unwrap_or(0), *byte);
        }
        sent
    }

    #[test]
    fn identical_output_gets_its_input_at_the_recorded_icounts() {
        let console = b"[ 0.1] boot\n\n=> a12\nok\n=> \n=> ";
        for first in (0..320).step_by(7) {
            let inputs = [0, 1, 25, 90].map(|gap| (first + gap, vec![gap as u8])).to_vec();
            assert_eq!(play(Script::recorded(&inputs, console, &icounts(console)), console), inputs);
        }
    }

    #[test]
    fn input_follows_the_prompt_when_the_output_before_it_changes() {
        let old = b"v1\n=> ";
        let script = Script::recorded(&[(75, b"x".to_vec())], old, &icounts(old));
        let new = b"version 2 => with a longer banner\n=> ";
        assert_eq!(play(script, new), [(new.len() as u64 * 10 + 15, b"x".to_vec())]);
    }

    #[test]
    fn input_is_sent_after_a_timeout_if_its_cue_is_missing() {
        let old = b"v1\n=> ";
        let mut script = Script::recorded(&[(75, b"x".to_vec())], old, &icounts(old));
        script.printed(100, b'$');
        assert_eq!(script.due_icount(), Some(100 + CUE_TIMEOUT_MIN));
        assert_eq!((script.take(0), script.has_missed_cue()), (b"x".to_vec(), true));
    }

    #[test]
    fn each_prompt_releases_one_line() {
        let script = Script::prompted(vec![b"a".to_vec(), b"b".to_vec(), b"c".to_vec()], "1> ", || 3);
        assert_eq!(play(script, b"2> 1> ..1> "), [(63, b"a".to_vec()), (113, b"b".to_vec())]);
    }
}
