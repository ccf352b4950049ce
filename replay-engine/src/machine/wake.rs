//! Decides whether anything can still wake a hart that is waiting in WFI.

use super::devices::bus::map;
use super::hart::{Hart, irq};
use super::{Machine, VirtioDevice};
use crate::timer::{TimerClock, TimerId};

/// The kinds of event that can still occur.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WakeSources {
    /// Whether the timers of the virtual clock can expire.
    pub(crate) timers: bool,
    /// Whether console input can arrive.
    pub(crate) console: bool,
    /// Whether network frames can arrive.
    pub(crate) network: bool,
}

impl Machine {
    /// Returns whether a device can wake a waiting hart, or otherwise let the guest continue, without the
    /// help of another hart.
    pub(crate) fn can_wake(&self, sources: WakeSources) -> bool {
        let mut waiting = self.all_harts().enumerate().filter(|(_, hart)| hart.is_waiting());
        self.has_outstanding_io()
            || (sources.timers && self.timers.is_armed(TimerClock::Virtual, TimerId::Htif))
            || waiting.any(|(number, hart)| self.can_interrupt(number, hart, sources))
    }

    /// Returns whether a device can raise an interrupt that `hart` has enabled in `mie`.
    fn can_interrupt(&self, number: usize, hart: &Hart, sources: WakeSources) -> bool {
        let has_timer = |id, line: u64| hart.mie & line != 0 && self.timers.is_armed(TimerClock::Virtual, id);
        let is_routed = |source: u32| self.plic.routed_lines(number, source) & hart.mie != 0;
        let has_timer =
            has_timer(TimerId::Clint(number), irq::MTI) || has_timer(TimerId::Supervisor(number), irq::STI);
        let has_alarm =
            self.timers.is_armed(TimerClock::Host, TimerId::RtcAlarm) && self.rtc.is_irq_enabled();
        let virtio_sources = (map::VIRTIO_IRQ..map::VIRTIO_IRQ + map::VIRTIO_SLOTS as u32).rev();
        let has_virtio_input = self.virtio_devices.iter().zip(virtio_sources).any(|(device, source)| {
            let can_receive = match device {
                VirtioDevice::Net(net) => sources.network && net.has_receive_buffer(&self.ram),
                VirtioDevice::Console(_) => sources.console,
                VirtioDevice::Rng(_) => false,
            };
            can_receive && is_routed(source)
        });
        (sources.timers && has_timer)
            || (has_alarm && is_routed(map::RTC_IRQ))
            || (sources.console && self.uart.interrupts_on_input() && is_routed(map::UART_IRQ))
            || has_virtio_input
    }
}
