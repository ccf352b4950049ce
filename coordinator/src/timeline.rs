//! Summarizes a log by guest time, so that a timeline of any length and at any zoom has a bounded size.
//!
//! A [`Summary`] divides time into cells, whose length doubles whenever too many of them have events. A wide view adds
//! up cells. A close view needs single events, so the summary names the [`Stretch`] of the log to read again.

#[cfg(test)]
mod tests;
mod view;

pub use view::View;

use heddle_proto::clock::{GuestClock, Reading};
use heddle_proto::{Body, Event, Role};
use std::ops::{Range, RangeInclusive};

/// The maximum number of cells in a summary.
const CELLS_MAX: usize = 16_384;
/// The number of lanes: three classes of events for each of the two roles.
const LANES: usize = 6;

fn lane_of(event: &Event) -> usize {
    let class = match &event.body {
        Body::Checkpoint(_) => 0,
        body if body.is_async() => 1,
        _ => 2,
    };
    class + if event.role == Role::Vcpu { 0 } else { LANES / 2 }
}

/// The readings and events of one interval of time.
#[derive(Clone)]
struct Cell {
    first: Reading,
    last: Reading,
    counts: [u64; LANES],
    /// The index of the event that produced `first`, and the clock before that event.
    event: u64,
    clock: GuestClock,
}

/// The summary of the start of a log, or of all of it.
pub struct Summary {
    /// The cells that have readings, in order. There is at least one.
    cells: Vec<Cell>,
    /// The length of a cell is `2^scale` nanoseconds.
    scale: u32,
    clock: GuestClock,
    events: u64,
}

/// Receives the readings of a clock in order, each with the event that it follows, if it follows one.
pub trait Sink: Send {
    /// Takes the next reading.
    fn add(&mut self, reading: Reading, event: Option<(u64, &Event)>);
}

/// A part of a log that must be read again.
pub struct Stretch {
    /// The indices of the events.
    pub events: Range<u64>,
    clock: GuestClock,
    /// The first reading of the next cell.
    after: Option<Reading>,
}

impl Stretch {
    /// Passes the next events of the stretch to `sink`. `first` is the index of the first one.
    pub fn feed(&mut self, first: u64, events: &[Event], sink: &mut dyn Sink) {
        for (index, event) in (first..).zip(events) {
            let shown = self.clock.has_started().then_some((index, event));
            let [start, end] = self.clock.advance(event);
            sink.add(start, None);
            sink.add(end, shown);
        }
    }

    /// Ends the stretch. If it has events, the last one has produced the next cell's first reading.
    pub fn finish(self, sink: &mut dyn Sink) {
        if self.events.is_empty() {
            self.after.into_iter().for_each(|reading| sink.add(reading, None));
        }
    }
}

/// Finds the times at which the guest is at an icount. They differ if it is idle there.
pub struct Arrival {
    icount: u64,
    previous: Option<Reading>,
    times: Option<[u64; 2]>,
}

impl Arrival {
    /// Returns the first and the last time. An icount outside the recording gets the time of the nearer end.
    pub fn times(&self) -> [u64; 2] {
        self.times.unwrap_or([self.previous.map_or(0, |last| last.ns); 2])
    }
}

impl Sink for Arrival {
    fn add(&mut self, reading: Reading, _: Option<(u64, &Event)>) {
        let previous = self.previous.replace(reading).unwrap_or(reading);
        if reading.icount == self.icount {
            self.times.get_or_insert([reading.ns; 2])[1] = reading.ns;
        } else if reading.icount > self.icount && self.times.is_none() {
            let done = u128::from(self.icount.saturating_sub(previous.icount))
                * u128::from(reading.ns - previous.ns);
            let ns = done.checked_div((reading.icount - previous.icount).into()).unwrap_or(0);
            self.times = Some([previous.ns + ns as u64; 2]);
        }
    }
}

impl Summary {
    /// Creates the summary of an empty log.
    pub fn new(clock: GuestClock) -> Summary {
        let first = Cell { first: clock.now(), last: clock.now(), counts: [0; LANES], event: 0, clock };
        Summary { cells: vec![first], scale: 0, clock, events: 0 }
    }

    /// Returns the number of events that have been added.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Adds the next events of the log.
    pub fn extend(&mut self, events: &[Event]) {
        for event in events {
            let clock = self.clock;
            let [start, end] = self.clock.advance(event);
            if start != clock.now() {
                self.cell_for(start, &clock);
            }
            self.cell_for(end, &clock).counts[lane_of(event)] += u64::from(clock.has_started());
            self.events += 1;
            while self.cells.len() > CELLS_MAX {
                self.double_cells();
            }
        }
    }

    /// Starts a view of these times. The view is complete once it has received the stretch.
    pub fn view(&self, times: RangeInclusive<u64>) -> (View, Stretch) {
        let start = self.cells[0].first;
        let end = self.clock.now();
        let to = end.ns.min(*times.end());
        let from = to.min(*times.start());
        // Widen the view to whole cells, so that its counts are exact.
        let mask = (1 << self.scale) - 1;
        let whole_cells = from & !mask..=end.ns.min(to | mask);
        let cells = self.cells_in(&whole_cells, |reading| reading.ns);
        let events: u64 = self.cells[cells.clone()].iter().flat_map(|cell| cell.counts).sum();
        let column_ns = (to - from) / view::COLUMNS as u64;
        let needs_events = column_ns <= mask || events <= view::LISTED_MAX as u64;
        let times = if needs_events { from..=to } else { whole_cells };
        let mut view = View::new(times, [start, end], self.clock.caveat());
        let mut stretch = self.stretch(cells.clone(), &mut view);
        if !needs_events {
            stretch.events = 0..0;
            self.cells[cells].iter().for_each(|cell| view.add_cell(cell));
        }
        (view, stretch)
    }

    /// Starts a search for the times of an icount. It is complete once it has received the stretch.
    pub fn arrival(&self, icount: u64) -> (Arrival, Stretch) {
        let mut arrival = Arrival { icount, previous: None, times: None };
        let stretch = self.stretch(self.cells_in(&(icount..=icount), |reading| reading.icount), &mut arrival);
        (arrival, stretch)
    }

    /// Returns the indices of the cells that overlap a range of times or icounts.
    fn cells_in(&self, range: &RangeInclusive<u64>, key: fn(&Reading) -> u64) -> Range<usize> {
        self.cells.partition_point(|cell| key(&cell.last) < *range.start())
            ..self.cells.partition_point(|cell| key(&cell.first) <= *range.end())
    }

    /// Returns the stretch that has these cells, and passes the reading before it to `sink`.
    fn stretch(&self, cells: Range<usize>, sink: &mut dyn Sink) -> Stretch {
        sink.add(
            cells.start.checked_sub(1).map_or(self.cells[0].first, |index| self.cells[index].last),
            None,
        );
        let next = self.cells.get(cells.end);
        let after = next.map(|cell| cell.first);
        // The event that starts the next cell may also have produced the last reading of these.
        let end = next.map_or(self.events, |cell| cell.event + 1);
        match self.cells[cells].first() {
            Some(first) => Stretch { events: first.event..end, clock: first.clock, after },
            None => Stretch { events: 0..0, clock: self.clock, after },
        }
    }

    /// Adds a reading that the next event produces. `clock` is the clock before that event.
    fn cell_for(&mut self, reading: Reading, clock: &GuestClock) -> &mut Cell {
        if self.cells.last().is_none_or(|cell| cell.first.ns >> self.scale != reading.ns >> self.scale) {
            self.cells.push(Cell {
                first: reading,
                last: reading,
                counts: [0; LANES],
                event: self.events,
                clock: *clock,
            });
        }
        let cell = self.cells.last_mut().expect("a cell has just been added");
        cell.last = reading;
        cell
    }

    fn double_cells(&mut self) {
        self.scale += 1;
        let scale = self.scale;
        self.cells.dedup_by(|next, kept| {
            let is_same = next.first.ns >> scale == kept.first.ns >> scale;
            if is_same {
                kept.last = next.last;
                kept.counts.iter_mut().zip(next.counts).for_each(|(count, more)| *count += more);
            }
            is_same
        });
    }
}
