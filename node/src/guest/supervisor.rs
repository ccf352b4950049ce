//! Watches a running guest: applies its end conditions and sends its scripted input. Local recordings and recordings
//! on a worker node both use it, so they end and fail in the same way.

use super::judge::{Conditions, Ending, Failure, Judge};
use super::transcript::COMPARED_BYTES_MAX;
use crate::control::console::{AbortOnDrop, Console, Watermarks};
use crate::control::input_script::{Script, SharedScript};
use crate::delivery::Recorded;
use heddle_replay_engine::io::InputScript;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The interval between checks of the end conditions.
const TICK: Duration = Duration::from_millis(50);
/// The interval between those checks while input remains to be sent.
const TYPING_TICK: Duration = Duration::from_millis(2);
/// The longest time that one tick counts for. A longer gap means that this process was paused, which is not the
/// guest's fault.
const TICK_MAX: Duration = Duration::from_secs(1);
/// An idle guest never reaches the icount of its next input, so it gets the input after this time.
const IDLE_AFTER_CUE: Duration = Duration::from_millis(500);
/// The number of trailing console bytes to report.
const TAIL_BYTES: usize = 4 << 10;

/// The scripted input of a run.
pub struct Typing {
    /// The script.
    pub script: SharedScript,
    /// Whether the emulator runs the script itself, at exact icounts. If not, the supervisor runs it.
    pub is_exact: bool,
    /// For a rerun, the time after which an idle guest gets its next input even though it has not printed the
    /// input's cue.
    pub cue_timeout: Option<Duration>,
}

impl Typing {
    /// Wraps a script that waits for its prompts for ever.
    pub fn prompted(script: Script, is_exact: bool) -> Typing {
        Typing { script: SharedScript::new(script), is_exact, cue_timeout: None }
    }
}

/// The outcome of a supervised run.
pub struct Supervised {
    /// The reason why the run failed, or `None` if it passed.
    pub failure: Option<Failure>,
    /// Whether the run has neither failed nor passed, because a reset or the monitor's `quit` ended it.
    pub lacks_result: bool,
    /// The console output, up to [`COMPARED_BYTES_MAX`].
    pub console: Vec<u8>,
    /// The icounts of the first bytes of `console`, if the emulator ran a script. Otherwise the list is empty.
    pub output_icounts: Vec<u64>,
    /// The end of the console output.
    pub console_tail: String,
}

/// The supervisor of one run.
pub struct Supervisor {
    state: Arc<Mutex<State>>,
    _watching: AbortOnDrop,
    _forwarding: AbortOnDrop,
}

struct State {
    judge: Judge,
    typing: Option<Typing>,
    head: Vec<u8>,
    tail: Vec<u8>,
    /// The guest's idle time when it last got input.
    idle_at_input: Duration,
    /// Whether the guest has been asked to stop.
    is_stopping: bool,
    stop: mpsc::UnboundedSender<u16>,
}

impl Supervisor {
    /// Puts a supervisor between `console` and the emulator. Returns the console to pass to the emulator.
    pub fn start(
        conditions: Conditions,
        typing: Option<Typing>,
        console: Console,
        watermarks: &Watermarks,
    ) -> (Supervisor, Console) {
        let Console { input: mut user_input, output: mut user_output, stop: user_stop } = console;
        let (typed, input) = mpsc::channel(16);
        let (stop_sender, stop) = mpsc::unbounded_channel();
        let state = Arc::new(Mutex::new(State {
            judge: Judge::new(conditions),
            typing,
            head: vec![],
            tail: vec![],
            idle_at_input: Duration::ZERO,
            is_stopping: false,
            stop: stop_sender,
        }));
        let printing = state.clone();
        let icount = watermarks.icount.clone();
        let output = Box::new(move |bytes: &[u8]| {
            user_output(bytes);
            printing.lock().printed(bytes, icount.load(Ordering::Relaxed));
        });
        let watching = tokio::spawn(watch(state.clone(), user_stop, typed.clone(), watermarks.clone()));
        let forwarding = tokio::spawn(async move {
            while let Some(data) = user_input.recv().await
                && typed.send(data).await.is_ok()
            {}
        });
        let _watching = AbortOnDrop(watching.abort_handle());
        let _forwarding = AbortOnDrop(forwarding.abort_handle());
        (Supervisor { state, _watching, _forwarding }, Console { input, output, stop })
    }

    /// Judges the run after the emulator has ended.
    pub fn finish(self, recorded: &Recorded) -> Supervised {
        let mut state = self.state.lock();
        let ending = Ending {
            exit_code: recorded.exit_code,
            icount: recorded.end.icount,
            guest_end: recorded.guest_end,
            has_crashed: recorded.has_crashed,
            cutoff: recorded.cutoff.clone(),
        };
        let tail = &state.tail[state.tail.len().saturating_sub(TAIL_BYTES)..];
        let exact = state.typing.as_ref().filter(|typing| typing.is_exact);
        let failure = state.judge.conclude(&ending);
        let lacks_result = failure.is_none() && state.judge.lacks_result(recorded.guest_end);
        Supervised {
            output_icounts: exact
                .map(|typing| typing.script.lock().take_output_icounts())
                .unwrap_or_default(),
            failure,
            lacks_result,
            console_tail: String::from_utf8_lossy(tail).into_owned(),
            console: std::mem::take(&mut state.head),
        }
    }
}

impl State {
    fn printed(&mut self, bytes: &[u8], icount: u64) {
        self.head.extend(bytes.iter().take(COMPARED_BYTES_MAX - self.head.len()));
        self.tail.extend_from_slice(bytes);
        if self.tail.len() > 2 * TAIL_BYTES {
            self.tail.drain(..self.tail.len() - TAIL_BYTES);
        }
        if let Some(typing) = self.typing.as_ref().filter(|typing| !typing.is_exact) {
            let mut script = typing.script.lock();
            bytes.iter().for_each(|byte| script.printed(icount, *byte));
        }
        self.idle_at_input = Duration::ZERO;
        self.judge.printed(bytes, icount);
        if let Some(code) = self.judge.stop_for_text() {
            self.stop_guest(code);
        }
    }

    fn stop_guest(&mut self, code: u16) {
        if !std::mem::replace(&mut self.is_stopping, true) {
            // Sending fails only if the recording has already ended.
            let _ = self.stop.send(code);
        }
    }

    fn is_typing(&self) -> bool {
        self.typing.as_ref().is_some_and(|typing| !typing.script.lock().is_finished())
    }

    /// Returns the next input if it is due and the emulator will not send it itself.
    fn due_input(&mut self, icount: u64) -> Option<Vec<u8>> {
        let typing = self.typing.as_ref()?;
        let mut script = typing.script.lock();
        let is_due = script.due_icount()? <= icount && !typing.is_exact;
        let timeout = match typing.cue_timeout {
            // An idle guest still handles timer interrupts, so an exact rerun normally reaches the input's icount.
            Some(timeout) if !script.has_missed_cue() && (typing.is_exact || !script.is_ready()) => timeout,
            _ => IDLE_AFTER_CUE,
        };
        let idle_time = self.judge.idle_time();
        if !is_due && idle_time.saturating_sub(self.idle_at_input) < timeout {
            return None;
        }
        self.idle_at_input = idle_time;
        Some(script.take(icount))
    }
}

async fn watch(
    state: Arc<Mutex<State>>,
    mut user_stop: mpsc::UnboundedReceiver<u16>,
    typed: mpsc::Sender<Vec<u8>>,
    watermarks: Watermarks,
) {
    let mut last_tick = Instant::now();
    let mut typed = Some(typed);
    loop {
        let is_typing = state.lock().is_typing();
        // Close the input after the last key, so that the emulator can tell that nothing will wake a sleeping guest.
        typed.take_if(|_| !is_typing);
        tokio::select! {
            Some(code) = user_stop.recv() => {
                let mut state = state.lock();
                // A client of release 0.5.0 watches for `--until` itself, and then stops the guest with code 0.
                if code != 0 && !state.is_stopping {
                    state.judge.interrupt(code);
                }
                state.stop_guest(code);
            }
            () = tokio::time::sleep(if is_typing { TYPING_TICK } else { TICK }) => {}
        }
        let elapsed = std::mem::replace(&mut last_tick, Instant::now()).elapsed().min(TICK_MAX);
        // Uploading the guest's files, waiting for the store and sealing the recording are not the guest's time.
        if !watermarks.is_running.load(Ordering::Relaxed) || watermarks.paused.load(Ordering::Relaxed) {
            continue;
        }
        let icount = watermarks.icount.load(Ordering::Relaxed);
        let mut state = state.lock();
        if state.is_stopping {
            continue;
        }
        if watermarks.is_busy.load(Ordering::Relaxed) {
            state.judge.add_busy_time(elapsed);
        }
        if let Some(code) = state.judge.tick(elapsed, icount, is_typing) {
            state.stop_guest(code);
        }
        while let Some(Ok(permit)) = typed.as_ref().map(mpsc::Sender::try_reserve)
            && let Some(data) = state.due_input(icount)
        {
            permit.send(data);
        }
    }
}
