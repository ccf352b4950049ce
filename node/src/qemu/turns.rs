//! Finds the CPU that runs at each icount of a span.

use heddle_proto::Event;
use std::ops::Range;

/// The order in which the CPUs of a guest take turns.
#[derive(Clone, Debug)]
pub(crate) struct Turns {
    /// The number of CPUs.
    pub(crate) cpus: u32,
    first: u8,
    /// The icount and the next CPU of each switch.
    switches: Vec<(u64, u8)>,
}

impl Turns {
    /// Collects the switches among `events`, before which CPU `first` runs.
    pub(crate) fn new(cpus: u32, first: u8, events: &[Event]) -> Turns {
        let switches = events.iter().filter_map(|event| Some((event.icount, event.body.next_cpu()?)));
        Turns { cpus, first, switches: switches.collect() }
    }

    /// Returns the CPU that executes the instruction at `icount`.
    pub(crate) fn at(&self, icount: u64) -> u32 {
        let passed = &self.switches[..self.switches.partition_point(|(at, _)| *at <= icount)];
        passed.last().map_or(self.first, |(_, cpu)| *cpu).into()
    }

    /// Returns the first icount from `icount` on at which `cpu` executes an instruction, if it ever does.
    pub(crate) fn next_of(&self, cpu: u32, icount: u64) -> Option<u64> {
        let later = &self.switches[self.switches.partition_point(|(at, _)| *at <= icount)..];
        [icount].into_iter().chain(later.iter().map(|(at, _)| *at)).find(|at| self.at(*at) == cpu)
    }

    /// Returns the last icount in `range` at which `cpu` executes an instruction, if it does.
    pub(crate) fn last_of(&self, cpu: u32, range: Range<u64>) -> Option<u64> {
        let earlier = &self.switches[..self.switches.partition_point(|(at, _)| *at < range.end)];
        let ends = [range.end].into_iter().chain(earlier.iter().rev().map(|(at, _)| *at));
        ends.take_while(|end| *end > range.start).map(|end| end - 1).find(|at| self.at(*at) == cpu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::Role;
    use heddle_qemu::tap_record::TapRecord;

    #[test]
    fn a_turn_without_instructions_does_not_count() {
        let switch =
            |(icount, cpu)| Event { icount, role: Role::Vcpu, body: TapRecord::Switch.to_event(vec![cpu]) };
        let turns = Turns::new(3, 1, &[(10, 2), (10, 0), (20, 2), (30, 0)].map(switch));
        assert_eq!([9, 10, 19, 20, 30].map(|icount| turns.at(icount)), [1, 0, 0, 2, 0]);
        assert_eq!([5, 25, 30].map(|icount| turns.next_of(2, icount)), [Some(20), Some(25), None]);
        assert_eq!([20, 25, 40].map(|end| turns.last_of(2, 5..end)), [None, Some(24), Some(29)]);
        assert_eq!([9, 10].map(|start| turns.last_of(1, start..40)), [Some(9), None]);
    }
}
