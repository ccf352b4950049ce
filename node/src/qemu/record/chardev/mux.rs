//! The multiplexer that shares one connection between the guest's ports and monitors. Its keys and messages are
//! those of QEMU's multiplexer.

use heddle_qemu::command::PortKind;
use std::time::Instant;

/// The maximum amount of output that is kept for a monitor that has never had the focus.
const HELD_BYTES_MAX: usize = 64 << 10;
const PROMPT: &[u8] = b"(qemu) ";
const COMMANDS: [(char, &str); 6] = [
    ('h', "print this help"),
    ('x', "exit emulator"),
    ('s', "save disk data back to file (if -snapshot)"),
    ('t', "toggle console timestamps"),
    ('b', "send break (magic sysrq)"),
    ('c', "switch between console and monitor"),
];

/// The effects of some key presses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Pressed {
    /// The input for the ports, each with the index of its port.
    pub(super) sent: Vec<(usize, Vec<u8>)>,
    /// The text to show to the user.
    pub(super) printed: Vec<u8>,
    /// Whether the user asked QEMU to exit.
    pub(super) quits: bool,
}

/// The state of a multiplexer.
pub(super) struct Mux {
    escape: u8,
    ports: Vec<MuxPort>,
    focus: usize,
    has_escaped: bool,
    timestamps: Option<Timestamps>,
}

struct MuxPort {
    is_hmp: bool,
    had_focus: bool,
    /// The output that the human monitor wrote before it first had the focus.
    held: Vec<u8>,
    /// The number of prompts that the human monitor has yet to print: one at its start, and one for each line of input.
    prompts_due: usize,
}

#[derive(Default)]
struct Timestamps {
    start: Option<Instant>,
    is_at_line_start: bool,
}

impl Mux {
    pub(super) fn new(escape: u8, kinds: impl Iterator<Item = PortKind>, focus: usize) -> Mux {
        let port = |(index, kind)| {
            let is_hmp = kind == PortKind::Hmp;
            MuxPort { is_hmp, had_focus: index == focus, held: vec![], prompts_due: is_hmp.into() }
        };
        Mux {
            escape,
            ports: kinds.enumerate().map(port).collect(),
            focus,
            has_escaped: false,
            timestamps: None,
        }
    }

    /// Decodes key presses, and removes them from the start of `keys`. An escape sequence may span two calls.
    ///
    /// QEMU runs a monitor command before it reads the next key. So this function stops at a command of the multiplexer
    /// if [`Mux::awaits_monitor`], and the caller must pass the remaining keys again later.
    pub(super) fn press(&mut self, keys: &mut &[u8]) -> Pressed {
        let mut pressed = Pressed::default();
        while let Some((&key, rest)) = keys.split_first() {
            if self.has_escaped && key != self.escape && self.awaits_monitor() {
                break;
            }
            match (std::mem::take(&mut self.has_escaped), key == self.escape) {
                (false, true) => self.has_escaped = true,
                (true, false) => self.run_command(key, &mut pressed),
                _ => self.send(key, &mut pressed),
            }
            *keys = if pressed.quits { &[] } else { rest };
        }
        pressed
    }

    /// Returns whether a human monitor has the focus, and has not answered all of its input.
    pub(super) fn awaits_monitor(&self) -> bool {
        self.ports[self.focus].prompts_due > 0
    }

    /// Gives up waiting for the monitor's answers. They are still shown when they come.
    pub(super) fn stop_waiting(&mut self) {
        self.ports[self.focus].prompts_due = 0;
    }

    /// Returns the text to show for the output of `port`.
    pub(super) fn output(&mut self, port: usize, bytes: &[u8], now: Instant) -> Vec<u8> {
        let MuxPort { is_hmp, had_focus, held, prompts_due } = &mut self.ports[port];
        if *prompts_due > 0 {
            let prompts = bytes.windows(PROMPT.len()).filter(|text| *text == PROMPT).count();
            *prompts_due = prompts_due.saturating_sub(prompts);
        }
        if *is_hmp && !*had_focus {
            held.extend(bytes.iter().take(HELD_BYTES_MAX - held.len()));
            return vec![];
        }
        let Some(timestamps) = &mut self.timestamps else { return bytes.to_vec() };
        let mut text = vec![];
        for &byte in bytes {
            if std::mem::replace(&mut timestamps.is_at_line_start, byte == b'\n') {
                let time = now.saturating_duration_since(*timestamps.start.get_or_insert(now));
                let seconds = time.as_secs();
                let ms = time.subsec_millis();
                let hours = seconds / 3600;
                let minutes = seconds / 60 % 60;
                text.extend(format!("[{hours:02}:{minutes:02}:{:02}.{ms:03}] ", seconds % 60).bytes());
            }
            text.push(byte);
        }
        text
    }

    fn send(&mut self, key: u8, pressed: &mut Pressed) {
        let focused = &mut self.ports[self.focus];
        if focused.is_hmp && matches!(key, b'\r' | b'\n') {
            focused.prompts_due += 1;
        }
        match pressed.sent.last_mut() {
            Some((port, bytes)) if *port == self.focus => bytes.push(key),
            _ => pressed.sent.push((self.focus, vec![key])),
        }
    }

    fn run_command(&mut self, key: u8, pressed: &mut Pressed) {
        match key {
            b'h' | b'?' => pressed.printed.extend(self.help().bytes()),
            b'x' => {
                pressed.printed.extend(b"QEMU: Terminated\n\r");
                pressed.quits = true;
            }
            b'c' => self.switch(&mut pressed.printed),
            b't' => self.timestamps = self.timestamps.is_none().then(Timestamps::default),
            b'b' => {
                pressed.printed.extend(b"heddle: cannot send a break, because QEMU does not record it\n\r")
            }
            b's' => pressed.printed.extend(b"heddle: cannot save disk data while recording\n\r"),
            _ => {}
        }
    }

    /// Moves the focus to the next port. A monitor does not notice this, so the multiplexer prints the line break and
    /// the prompt that the monitor would print.
    /// Unlike in QEMU, a half-typed command stays in the monitor.
    fn switch(&mut self, printed: &mut Vec<u8>) {
        if self.ports[self.focus].is_hmp {
            printed.extend(b"\r\n");
        }
        self.focus = (self.focus + 1) % self.ports.len();
        let port = &mut self.ports[self.focus];
        let had_focus = std::mem::replace(&mut port.had_focus, true);
        if port.is_hmp && had_focus {
            printed.extend(PROMPT);
        }
        printed.append(&mut port.held);
    }

    fn help(&self) -> String {
        let (mut text, key) = match self.escape {
            code @ 1..26 => ("\n\r".to_string(), format!("C-{}", char::from(b'a' + code - 1))),
            code => (format!("\n\rEscape-Char set to Ascii: {code:#04x}\n\r\n\r"), "Escape-Char".into()),
        };
        text.extend(COMMANDS.map(|(command, effect)| format!("{key} {command}    {effect}\n\r")));
        text + &format!("{key} {key}  sends {key}\n\r")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn monitor_and_guest() -> Mux {
        Mux::new(1, [PortKind::Hmp, PortKind::Board].into_iter(), 1)
    }

    fn press(mux: &mut Mux, mut keys: &[u8]) -> Pressed {
        let pressed = mux.press(&mut keys);
        assert_eq!(keys, b"");
        pressed
    }

    #[test]
    fn routes_keys_to_the_focused_port() {
        let mut mux = monitor_and_guest();
        assert_eq!(press(&mut mux, b"a\x03\x01").sent, [(1, b"a\x03".to_vec())]);
        assert_eq!(press(&mut mux, b"\x01\x01z\x01cb").sent, [(1, vec![1]), (0, b"b".to_vec())]);
        mux.output(0, PROMPT, Instant::now());
        let quit = Pressed { sent: vec![], printed: b"QEMU: Terminated\n\r".to_vec(), quits: true };
        assert_eq!(press(&mut mux, b"\x01xc"), quit);
    }

    #[test]
    fn holds_monitor_output_until_it_first_has_the_focus() {
        let mut mux = monitor_and_guest();
        let now = Instant::now();
        assert_eq!(mux.output(0, b"banner (qemu) ", now), b"");
        assert_eq!(press(&mut mux, b"\x01c").printed, b"banner (qemu) ");
        assert_eq!(mux.output(1, b"guest", now), b"guest");
        assert_eq!(press(&mut mux, b"\x01c\x01c").printed, b"\r\n(qemu) ");
    }

    #[test]
    fn commands_wait_until_the_monitor_has_answered() {
        let mut mux = monitor_and_guest();
        let now = Instant::now();
        let mut keys = &b"\x01cstop\r\n\x01ca"[..];
        assert_eq!(mux.press(&mut keys).sent, [(0, b"stop\r\n".to_vec())]);
        for answer in [&b"banner\r\n(qemu) "[..], b"stop\r\n(qemu) \r\n(qemu) "] {
            assert_eq!(mux.press(&mut keys), Pressed::default());
            assert_eq!(mux.output(0, answer, now), answer);
        }
        assert_eq!(
            mux.press(&mut keys),
            Pressed { sent: vec![(1, b"a".to_vec())], printed: b"\r\n".to_vec(), quits: false }
        );
    }

    #[test]
    fn shows_a_late_answer_without_the_focus() {
        let mut mux = monitor_and_guest();
        press(&mut mux, b"\x01csavevm\n");
        mux.stop_waiting();
        assert_eq!(press(&mut mux, b"\x01ca").sent, [(1, b"a".to_vec())]);
        assert_eq!(mux.output(0, b"late", Instant::now()), b"late");
    }

    #[test]
    fn timestamps_count_from_the_first_full_line() {
        let mut mux = monitor_and_guest();
        let now = Instant::now();
        press(&mut mux, b"\x01t");
        assert_eq!(mux.output(1, b"a\nb\n", now), b"a\n[00:00:00.000] b\n");
        assert_eq!(mux.output(1, b"c", now + Duration::from_millis(61_005)), b"[00:01:01.005] c");
    }
}
