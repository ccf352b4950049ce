//! Loads the host with busy loops.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Threads that spin until this value is dropped. They are threads rather than processes so that they cannot
/// outlive the benchmark, even if it is killed.
pub struct BusyLoops {
    should_stop: Arc<AtomicBool>,
}

impl BusyLoops {
    pub fn start(count: u32) -> BusyLoops {
        let should_stop = Arc::new(AtomicBool::new(false));
        for _ in 0..count {
            let should_stop = should_stop.clone();
            std::thread::spawn(move || {
                // `spin_loop` is avoided, because a hypervisor may take it as a hint to run something else.
                while !should_stop.load(Ordering::Relaxed) {
                    std::hint::black_box(());
                }
            });
        }
        BusyLoops { should_stop }
    }
}

impl Drop for BusyLoops {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}
