//! The multiplexer that shares one connection between the guest's ports and monitors. Its keys and messages are
//! those of QEMU's multiplexer.

use heddle_qemu::command::PortKind;
use std::time::Instant;

/// The maximum amount of output that is kept for a monitor that does not have the focus.
const HELD_BYTES_MAX: usize = 64 << 10;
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
    /// The output that the human monitor wrote while it did not have the focus.
    held: Vec<u8>,
}

#[derive(Default)]
struct Timestamps {
    start: Option<Instant>,
    is_at_line_start: bool,
}

impl Mux {
    pub(super) fn new(escape: u8, kinds: impl Iterator<Item = PortKind>, focus: usize) -> Mux {
        let port = |kind| MuxPort { is_hmp: kind == PortKind::Hmp, had_focus: false, held: vec![] };
        Mux { escape, ports: kinds.map(port).collect(), focus, has_escaped: false, timestamps: None }
    }

    /// Decodes the next key presses. An escape sequence may span two calls.
    pub(super) fn press(&mut self, keys: &[u8]) -> Pressed {
        let mut pressed = Pressed::default();
        for &key in keys {
            match (std::mem::take(&mut self.has_escaped), key == self.escape) {
                (false, true) => self.has_escaped = true,
                (true, false) => self.run_command(key, &mut pressed),
                _ => match pressed.sent.last_mut() {
                    Some((port, bytes)) if *port == self.focus => bytes.push(key),
                    _ => pressed.sent.push((self.focus, vec![key])),
                },
            }
            if pressed.quits {
                break;
            }
        }
        pressed
    }

    /// Returns the text to show for the output of `port`.
    pub(super) fn output(&mut self, port: usize, bytes: &[u8], now: Instant) -> Vec<u8> {
        let MuxPort { is_hmp, held, .. } = &mut self.ports[port];
        if *is_hmp && port != self.focus {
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
    fn switch(&mut self, printed: &mut Vec<u8>) {
        if self.ports[self.focus].is_hmp {
            printed.extend(b"\r\n");
        }
        self.focus = (self.focus + 1) % self.ports.len();
        let port = &mut self.ports[self.focus];
        let had_focus = std::mem::replace(&mut port.had_focus, true);
        if port.is_hmp && had_focus && port.held.is_empty() {
            printed.extend(b"(qemu) ");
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

    #[test]
    fn routes_keys_to_the_focused_port() {
        let mut mux = monitor_and_guest();
        assert_eq!(mux.press(b"a\x03\x01").sent, [(1, b"a\x03".to_vec())]);
        assert_eq!(mux.press(b"\x01\x01z\x01cb").sent, [(1, vec![1]), (0, b"b".to_vec())]);
        let quit = Pressed { sent: vec![], printed: b"QEMU: Terminated\n\r".to_vec(), quits: true };
        assert_eq!(mux.press(b"\x01xc"), quit);
    }

    #[test]
    fn holds_monitor_output_until_it_has_the_focus() {
        let mut mux = monitor_and_guest();
        let now = Instant::now();
        assert_eq!(mux.output(0, b"banner (qemu) ", now), b"");
        assert_eq!(mux.press(b"\x01c").printed, b"banner (qemu) ");
        assert_eq!(mux.output(1, b"guest", now), b"guest");
        assert_eq!(mux.press(b"\x01c\x01c").printed, b"\r\n(qemu) ");
    }

    #[test]
    fn timestamps_count_from_the_first_full_line() {
        let mut mux = monitor_and_guest();
        let now = Instant::now();
        mux.press(b"\x01t");
        assert_eq!(mux.output(1, b"a\nb\n", now), b"a\n[00:00:00.000] b\n");
        assert_eq!(mux.output(1, b"c", now + Duration::from_millis(61_005)), b"[00:01:01.005] c");
    }
}
