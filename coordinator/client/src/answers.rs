//! Asks the typed questions of the `heddle` program, and joins the races that the spans of a recording report.

use crate::queries::RepeatedQuery;
use crate::{Error, Result};
use heddle_link::channel::Channel;
use heddle_proto::query::race::{Race, RaceSearch};
use heddle_proto::question::{Answer, AnswerError, Query, Question, Subject};
use heddle_proto::{RecordingId, v1};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use tonic::Status;

/// The answers to a query that is in progress. Dropping them cancels the work.
pub struct Answers {
    stream: RepeatedQuery,
    question: Question,
    races: Races,
    /// The recording whose races have just been returned.
    finished: Option<RecordingId>,
}

impl Answers {
    /// Prepares a query. `spans` is the maximum number of spans per recording, or 0 to let the coordinator choose.
    pub fn new(channel: Channel, query: Query, targets: Vec<v1::QueryTarget>, spans: u32) -> Answers {
        let stream = RepeatedQuery::new(channel, query.encode(), targets, spans);
        Answers { stream, question: query.question, races: Races::default(), finished: None }
    }

    /// Like [`RunningQuery::next`](crate::queries::RunningQuery::next), but all races of a recording come in one answer.
    pub async fn next(&mut self) -> Result<Option<(RecordingId, Answer)>> {
        if let Some(id) = self.finished.take() {
            return Ok(Some((id, Answer::Finished)));
        }
        while let Some((id, answer)) = self.stream.next().await? {
            let answer = Answer::from_wire(answer, &self.question).map_err(|error| match error {
                AnswerError::Ignored(_) => Error::Coordinator(Status::unimplemented(error.to_string())),
                AnswerError::Invalid(_) => Error::Coordinator(Status::internal(error.to_string())),
            })?;
            let Some(Subject::Races(search)) = self.question.search().map(|search| &search.subject) else {
                return Ok(Some((id, answer)));
            };
            match answer {
                Answer::Races(races) => self.races.add(races, search),
                Answer::Finished => {
                    self.finished = Some(id);
                    return Ok(Some((id, Answer::Races(self.races.take(search)))));
                }
                Answer::Failed { .. } => {
                    self.races = Races::default();
                    return Ok(Some((id, answer)));
                }
                _ => return Ok(Some((id, answer))),
            }
        }
        Ok(None)
    }
}

/// The races of one recording so far, by their instructions.
#[derive(Default)]
struct Races(HashMap<Vec<(bool, u64)>, Race>);

impl Races {
    /// Adds the races of the next span.
    fn add(&mut self, races: Vec<Race>, search: &RaceSearch) {
        for race in races {
            match self.0.entry(race.instructions()) {
                Entry::Vacant(entry) => drop(entry.insert(race)),
                Entry::Occupied(mut known) if search.is_backward => {
                    let count = known.get().count + race.count;
                    known.insert(Race { count, ..race });
                }
                Entry::Occupied(mut known) => known.get_mut().count += race.count,
            }
        }
    }

    /// Removes all races, and returns those that the search wants, in its order.
    fn take(&mut self, search: &RaceSearch) -> Vec<Race> {
        let mut races = Vec::from_iter(std::mem::take(&mut self.0).into_values());
        races.sort_by_cached_key(|race| (race.icount(), race.instructions()));
        if search.is_backward {
            races.reverse();
        }
        races.truncate(search.limit.map_or(usize::MAX, |limit| limit as usize));
        races
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::query::race::{RaceKind, RaceStep};
    use heddle_proto::query::{Frame, Hex, Hit, HitKind};

    /// Returns the icount and the count of each race of two spans, which share the race at address 1.
    fn joined(search: RaceSearch) -> Vec<(u64, u64)> {
        let race = |pc, icount, count| {
            let hit = Hit {
                at: Some(Frame { pc: Hex(pc), ..Frame::default() }),
                ..Hit::new(icount, HitKind::Write)
            };
            let step = RaceStep { hit, is_intruder: false, variable: None, backtrace: vec![] };
            Race { kind: RaceKind::LostUpdate, count, steps: vec![step] }
        };
        let mut races = Races::default();
        races.add(vec![race(1, 10, 2), race(2, 20, 1)], &search);
        races.add(vec![race(1, 30, 3)], &search);
        races.take(&search).iter().map(|race| (race.icount(), race.count)).collect()
    }

    #[test]
    fn race_of_several_spans_is_listed_once_with_all_occurrences() {
        assert_eq!(joined(RaceSearch::default()), [(10, 5), (20, 1)]);
        assert_eq!(joined(RaceSearch { is_backward: true, ..RaceSearch::default() }), [(30, 5), (20, 1)]);
        assert_eq!(joined(RaceSearch { limit: Some(1), ..RaceSearch::default() }), [(10, 5)]);
    }
}
