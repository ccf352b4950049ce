//! Holds a guest's output until its reader takes it, so that a slow reader neither loses any nor blocks the emulator.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The amount of output that may wait. Beyond it, the guest waits for the reader.
const BYTES_MAX: usize = 256 << 20;
/// The size up to which small writes are joined.
const CHUNK_BYTES: usize = 64 << 10;
/// The memory that a chunk needs in addition to its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 64;
/// The time for which output gathers after a write. A serial port sends single bytes, and waking the thread for each
/// would cost more than emulating the port.
const GATHERING: Duration = Duration::from_millis(1);

/// A queue of output, and the thread that writes it in order. `To` says where each part goes.
///
/// Dropping the spool does not wait. The thread ends when it has written the rest.
pub struct Spool<To>(Arc<Shared<To>>);

struct Shared<To> {
    queue: Mutex<Queue<To>>,
    filled: Condvar,
    drained: Condvar,
}

struct Queue<To> {
    chunks: VecDeque<(To, Vec<u8>)>,
    /// The memory of `chunks`, and of the chunk that is being written.
    bytes: usize,
    is_closed: bool,
}

impl<To: PartialEq + Send + 'static> Spool<To> {
    /// Starts the thread that calls `write`, which may block for any time.
    pub fn start(write: impl FnMut(To, &[u8]) + Send + 'static) -> std::io::Result<Spool<To>> {
        let queue = Mutex::new(Queue { chunks: VecDeque::new(), bytes: 0, is_closed: false });
        let shared = Arc::new(Shared { queue, filled: Condvar::new(), drained: Condvar::new() });
        let writer = shared.clone();
        std::thread::Builder::new().name("spool".into()).spawn(move || writer.write_all(write))?;
        Ok(Spool(shared))
    }

    /// Queues output. Blocks while the spool is full.
    pub fn push(&self, to: To, bytes: &[u8]) {
        let mut queue = self.0.queue.lock();
        self.0.drained.wait_while(&mut queue, |queue| queue.bytes >= BYTES_MAX);
        queue.bytes += bytes.len();
        match queue.chunks.back_mut() {
            Some((last, chunk)) if *last == to && chunk.len() < CHUNK_BYTES => chunk.extend_from_slice(bytes),
            _ => {
                queue.bytes += CHUNK_OVERHEAD_BYTES;
                queue.chunks.push_back((to, bytes.into()));
            }
        }
        self.0.filled.notify_one();
    }

    /// Blocks until all output has been written.
    pub fn flush(&self) {
        self.0.drained.wait_while(&mut self.0.queue.lock(), |queue| queue.bytes > 0);
    }
}

impl<To> Drop for Spool<To> {
    fn drop(&mut self) {
        self.0.queue.lock().is_closed = true;
        self.0.filled.notify_one();
    }
}

impl<To> Shared<To> {
    fn write_all(&self, mut write: impl FnMut(To, &[u8])) {
        let mut queue = self.queue.lock();
        loop {
            self.filled.wait_while(&mut queue, |queue| queue.chunks.is_empty() && !queue.is_closed);
            let Some((to, chunk)) = queue.chunks.pop_front() else { return };
            MutexGuard::unlocked(&mut queue, || write(to, &chunk));
            queue.bytes -= chunk.len() + CHUNK_OVERHEAD_BYTES;
            self.drained.notify_all();
            if queue.chunks.len() < 2 && chunk.len() < CHUNK_BYTES {
                MutexGuard::unlocked(&mut queue, || std::thread::sleep(GATHERING));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn blocked_reader_gets_everything_in_order() {
        let (release, released) = channel::<()>();
        let (sender, written) = channel();
        let spool = Spool::start(move |to: u8, bytes: &[u8]| {
            let _ = released.recv();
            bytes.iter().for_each(|byte| sender.send((to, *byte)).unwrap());
        })
        .unwrap();
        let sent = Vec::from_iter((0..200_000u32).map(|at| ((at / 70_000) as u8, at as u8)));
        sent.iter().for_each(|(to, byte)| spool.push(*to, &[*byte]));
        drop(release);
        spool.flush();
        assert!(written.try_iter().eq(sent));
    }
}
