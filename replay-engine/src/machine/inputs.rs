//! The input that a guest can accept from the host.

/// The maximum number of console input bytes in one event. The queue holds back further input while at least
/// this many bytes are waiting in the console device's backlog.
pub(crate) const CONSOLE_INPUT_BYTES_MAX: usize = 1024;
/// The device number of the virtio console in a `CharRead` event.
pub(crate) const CONSOLE_NUMBER: u8 = 1;

/// The device that receives console input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Uart,
    Virtio,
}

/// The kinds of input that the guest can accept now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InputCapacity {
    /// The device that can accept console input, if any.
    pub(crate) console: Option<Port>,
    /// Whether the guest can accept a network frame.
    pub(crate) frames: bool,
}
