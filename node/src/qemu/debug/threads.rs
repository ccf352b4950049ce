//! Reads and writes the thread ids in gdb's packets. CPU N is thread N + 1.
//!
//! QEMU makes each cluster of CPUs a process, but gdb can connect to only one. So gdb sees threads without a process.

/// The threads that a packet resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Resumed {
    /// The CPU that the first action names.
    pub(super) cpu: Option<u32>,
    /// Whether gdb expects no other CPU to stop.
    pub(super) is_alone: bool,
}

impl Resumed {
    /// Parses the actions of a `vCont` packet, such as `s:2;c`.
    pub(super) fn from_actions(actions: &[u8]) -> Resumed {
        let actions = String::from_utf8_lossy(actions);
        let cpu = actions.split(';').next().and_then(|first| cpu_of(first.split_once(':')?.1));
        Resumed { cpu, is_alone: cpu.is_some() && !actions.contains(';') }
    }
}

/// Returns the CPU that a stop reply names.
pub(super) fn stopped_cpu(reply: &[u8]) -> Option<u32> {
    cpu_of(String::from_utf8_lossy(reply).split_once("thread:")?.1.split(';').next()?)
}

/// Returns a stop reply that names `cpu` in place of any other.
pub(super) fn with_cpu(reply: &[u8], cpu: u32) -> Vec<u8> {
    let thread = format!("thread:{:02x};", cpu + 1);
    let (signal, fields) = reply.split_at(reply.len().min(3));
    let others = fields.split_inclusive(|byte| *byte == b';').filter(|field| !field.starts_with(b"thread:"));
    [signal, thread.as_bytes()].into_iter().chain(others).flatten().copied().collect()
}

/// Returns a packet of gdb with its thread id, if it has one, in the form that QEMU finds in any process.
pub(super) fn in_any_process(packet: &[u8]) -> Vec<u8> {
    let starts: [&[u8]; 4] = [b"Hg", b"Hc", b"T", b"qThreadExtraInfo,"];
    let rewrite = |start: &[u8]| {
        let id = packet.strip_prefix(start)?;
        cpu_of(&String::from_utf8_lossy(id)).map(|_| [start, b"p0.", id].concat())
    };
    starts.into_iter().find_map(rewrite).unwrap_or_else(|| packet.into())
}

/// Removes the support for processes from a `qSupported` packet or its reply.
pub(super) fn without_processes(features: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(features).replace("multiprocess+", "multiprocess-").into()
}

/// Parses an id. Returns `None` for the ids of all threads and of any thread.
pub(super) fn cpu_of(id: &str) -> Option<u32> {
    u32::from_str_radix(id, 16).ok()?.checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_replaces_thread_ids() {
        let resumed = |actions: &str| Resumed::from_actions(actions.as_bytes());
        assert_eq!(resumed("s:2;c"), Resumed { cpu: Some(1), is_alone: false });
        assert_eq!(resumed("c:3"), Resumed { cpu: Some(2), is_alone: true });
        assert_eq!(["c", "c:-1", "s:p1.1"].map(resumed), [Resumed::default(); 3]);
        assert_eq!(stopped_cpu(b"T05thread:02;watch:10;"), Some(1));
        assert_eq!(with_cpu(b"T05thread:01;watch:10;", 1), b"T05thread:02;watch:10;");
        assert_eq!(with_cpu(b"T02", 1), b"T02thread:02;");
        let packets = ["Hg3", "Hc-1", "T2", "m10,4"].map(|packet| in_any_process(packet.as_bytes()));
        assert_eq!(packets, ["Hgp0.3", "Hc-1", "Tp0.2", "m10,4"].map(Vec::from));
    }
}
