//! Converts questions and answers to and from their released forms.
//!
//! Release 0.7.0 added its questions as options of older ones, and its answers as JSON inside older ones. An older node
//! ignores such an option, so its answers need checking. A later question is sent under the key `typed` instead, which an
//! older server refuses.

use super::{Answer, Match, Query, Question, Search, Subject, TaskFilter};
use crate::query::console::{ConsolePiece, LineWindow};
use crate::query::values::{HitValues, ValueRequest};
use crate::query::{self as released, Coverage, Hit, HitKind, QueryOptions};
use crate::v1;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// The reason why an answer does not fit its question.
#[derive(Debug, thiserror::Error)]
pub enum AnswerError {
    /// A node has ignored a part of the question. The text is the start of a sentence about that part.
    #[error("{0} nodes of release 0.7.0 or later; upgrade them")]
    Ignored(&'static str),
    /// The JSON inside the answer is invalid.
    #[error("cannot parse the answer to the query: {0}")]
    Invalid(#[from] serde_json::Error),
}

/// A query without a released form.
#[derive(Serialize, Deserialize)]
struct Typed<T> {
    typed: T,
}

/// Refuses a released form beside the typed one. An older node would answer the former, although the coordinator has
/// authorized the latter.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OnlyTyped {
    typed: Query,
}

impl Query {
    /// Encodes the query as JSON.
    pub fn encode(&self) -> Vec<u8> {
        let mut options = QueryOptions::default();
        match question_to_wire(self.question.clone(), &mut options) {
            Some(question) => {
                released::Query { question, symbol_files: self.symbol_files.clone() }.encode(&options)
            }
            None => serde_json::to_vec(&Typed { typed: self }).expect("a query has only string keys"),
        }
    }

    /// Decodes a query of this or any earlier release.
    pub fn decode(json: &[u8]) -> serde_json::Result<Query> {
        if let Typed { typed: Some(IgnoredAny) } = serde_json::from_slice(json)? {
            return Ok(serde_json::from_slice::<OnlyTyped>(json)?.typed);
        }
        let released::Query { question, symbol_files } = serde_json::from_slice(json)?;
        Ok(Query { question: question_from_wire(question, serde_json::from_slice(json)?), symbol_files })
    }
}

/// Returns the released form of a question and fills in its options, or returns `None` for a later question.
fn question_to_wire(question: Question, options: &mut QueryOptions) -> Option<released::Question> {
    options.tasks = question.task_request();
    Some(match question {
        Question::Search(Search { subject, limit, is_backward, values }) => {
            options.values = values;
            let subject = subject_to_wire(subject, options)?;
            released::Question::Search(released::Search { subject, limit, is_backward })
        }
        Question::ConsoleLines(window) => {
            options.lines = Some(window);
            LineWindow::query().question
        }
        Question::Profile { coverage, .. } => released::Question::Profile(coverage),
        Question::TaskSwitches(_) => released::Question::Profile(Coverage::None),
        Question::Locate { pc, icount } => released::Question::Locate { pc, icount },
        Question::Moment { icount, request } => {
            options.moment = Some(request);
            released::Question::Locate { pc: None, icount: Some(icount) }
        }
        Question::Plugin { stored, arguments } => released::Question::Plugin { stored, arguments },
        Question::Values { .. }
        | Question::Step(_)
        | Question::Tasks(_)
        | Question::Source(_)
        | Question::Diff(_)
        | Question::Interleavings { .. } => return None,
    })
}

/// Like [`question_to_wire`], for the subject of a search.
fn subject_to_wire(subject: Subject, options: &mut QueryOptions) -> Option<released::Subject> {
    Some(match subject {
        Subject::Accesses { memory, is_write, is_physical, value } => {
            released::Subject::Accesses { memory, is_write, is_physical, value }
        }
        Subject::Calls(name) => released::Subject::Calls(name),
        Subject::Line { file, line } => released::Subject::Calls(format!("{file}:{line}")),
        Subject::Syscalls(names) => {
            options.values.get_or_insert_default().syscalls = true;
            released::Subject::Calls(names)
        }
        Subject::Traps => released::Subject::Traps,
        Subject::Exceptions => {
            options.only_exceptions = true;
            released::Subject::Traps
        }
        Subject::Races(search) => {
            options.races = Some(search);
            released::Subject::Traps
        }
        Subject::Console(text) => released::Subject::Console(text),
    })
}

fn question_from_wire(question: released::Question, options: QueryOptions) -> Question {
    match question {
        released::Question::Search(search) => match (&search.subject, options.lines) {
            (released::Subject::Console(_), Some(window)) => Question::ConsoleLines(window),
            _ => Question::Search(search_from_wire(search, options)),
        },
        released::Question::Profile(coverage) => match options.tasks {
            Some(tasks) if tasks.only_switches => {
                Question::TaskSwitches(TaskFilter { process: tasks.process })
            }
            tasks => Question::Profile {
                coverage,
                tasks: tasks.map(|tasks| TaskFilter { process: tasks.process }),
            },
        },
        released::Question::Locate { pc, icount } => match icount.zip(options.moment) {
            Some((icount, request)) => Question::Moment { icount, request },
            None => Question::Locate { pc, icount },
        },
        released::Question::Plugin { stored, arguments } => Question::Plugin { stored, arguments },
    }
}

fn search_from_wire(search: released::Search, options: QueryOptions) -> Search {
    let has_syscalls = options.values.as_ref().is_some_and(|request| request.syscalls);
    let subject = match search.subject {
        released::Subject::Console(text) => Subject::Console(text),
        _ if let Some(races) = options.races => Subject::Races(races),
        released::Subject::Accesses { memory, is_write, is_physical, value } => {
            Subject::Accesses { memory, is_write, is_physical, value }
        }
        released::Subject::Calls(names) if has_syscalls => Subject::Syscalls(names),
        released::Subject::Calls(name) => Subject::code(&name),
        released::Subject::Traps if options.only_exceptions => Subject::Exceptions,
        released::Subject::Traps => Subject::Traps,
    };
    let values = options.values.map(|request| ValueRequest { syscalls: false, ..request });
    Search { subject, limit: search.limit, is_backward: search.is_backward, values }
}

impl Answer {
    /// Returns the released form of the answer.
    pub fn into_wire(self) -> released::Answer {
        let attach = |Match { mut hit, values }| {
            values.into_iter().for_each(|values| values.attach(&mut hit));
            hit
        };
        match self {
            Answer::Hits(hits) => released::Answer::Hits(hits.into_iter().map(attach).collect()),
            Answer::Races(races) => released::Answer::json(&races),
            Answer::ConsoleLines(lines) => released::Answer::json(&lines),
            Answer::Profile(profile) => released::Answer::Profile(profile),
            Answer::SpanProfile(profile) => released::Answer::SpanProfile(profile),
            Answer::SpanDetails(details) => released::Answer::json(&details),
            Answer::TaskSwitches(tasks) => released::Answer::json(&tasks),
            Answer::Located(located) => released::Answer::Located(located),
            Answer::Moment(moment) => released::Answer::json(&moment),
            Answer::Values(variables) => released::Answer::json(&variables),
            Answer::Stepped(position) => released::Answer::json(&position),
            Answer::Tasks(tasks) => released::Answer::json(&tasks),
            Answer::Source(file) => released::Answer::json(&file),
            Answer::Diff(diff) => released::Answer::json(&diff),
            Answer::Output(bytes) => released::Answer::Output(bytes),
            Answer::Replayed(verdict) => released::Answer::Replayed(verdict),
            Answer::Note(note) => released::Answer::Note(note),
            Answer::Failed { code, message } => released::Answer::Failed { code, message },
            Answer::Finished => released::Answer::Finished,
        }
    }

    /// Interprets the released form of an answer to `question`.
    pub fn from_wire(answer: released::Answer, question: &Question) -> Result<Answer, AnswerError> {
        Ok(match answer {
            released::Answer::Hits(hits) => match question.search() {
                Some(search) => Answer::Hits(hits_from_wire(hits, search)?),
                None => Answer::Hits(hits.into_iter().map(Match::from).collect()),
            },
            released::Answer::Output(json) => match question {
                Question::Search(Search { subject: Subject::Races(_), .. })
                | Question::Interleavings { .. } => Answer::Races(serde_json::from_slice(&json)?),
                Question::ConsoleLines(_) => Answer::ConsoleLines(serde_json::from_slice(&json)?),
                Question::Profile { .. } => Answer::SpanDetails(serde_json::from_slice(&json)?),
                Question::TaskSwitches(_) => Answer::TaskSwitches(serde_json::from_slice(&json)?),
                Question::Moment { .. } => Answer::Moment(serde_json::from_slice(&json)?),
                Question::Values { .. } => Answer::Values(serde_json::from_slice(&json)?),
                Question::Step(_) => Answer::Stepped(serde_json::from_slice(&json)?),
                Question::Tasks(_) => Answer::Tasks(serde_json::from_slice(&json)?),
                Question::Source(_) => Answer::Source(serde_json::from_slice(&json)?),
                Question::Diff(_) => Answer::Diff(serde_json::from_slice(&json)?),
                _ => Answer::Output(json),
            },
            released::Answer::Profile(profile) => Answer::Profile(profile),
            released::Answer::SpanProfile(profile) => Answer::SpanProfile(profile),
            released::Answer::Located(located) => Answer::Located(located),
            released::Answer::Replayed(verdict) => Answer::Replayed(verdict),
            released::Answer::Note(note) => Answer::Note(note),
            released::Answer::Failed { code, message } => Answer::Failed { code, message },
            released::Answer::Finished => Answer::Finished,
        })
    }
}

fn hits_from_wire(hits: Vec<Hit>, search: &Search) -> Result<Vec<Match>, AnswerError> {
    let needs_values = search.needs_values();
    let detach = |mut hit: Hit| {
        let values = search.values.as_ref().and_then(|_| HitValues::detach(&mut hit));
        Err(AnswerError::Ignored(match search.subject {
            Subject::Races(_) => "`races` needs",
            Subject::Exceptions if hit.kind == HitKind::Interrupt => "--exceptions needs",
            _ if needs_values && values.is_none() => "--print, --if, --process and --backtrace need",
            _ => return Ok(Match { hit, values }),
        }))
    };
    hits.into_iter().map(detach).collect()
}

/// Answers a question that [reads the console](Question::reads_console), given all of its output.
pub fn search_console(
    question: &Question,
    console: ConsolePiece,
    target: &v1::QueryTarget,
) -> Result<Box<dyn Iterator<Item = Answer> + Send>, &'static str> {
    match question {
        Question::ConsoleLines(window) => {
            Ok(Box::new(std::iter::once(Answer::ConsoleLines(console.lines(*window)))))
        }
        &Question::Search(Search { subject: Subject::Console(ref text), limit, is_backward, .. }) => {
            console.check_range(target)?;
            let search =
                released::Search { subject: released::Subject::Console(text.clone()), limit, is_backward };
            Ok(Box::new(console.into_answers(text, &search, target).filter_map(|answer| match answer {
                released::Answer::Hits(hits) => {
                    Some(Answer::Hits(hits.into_iter().map(Match::from).collect()))
                }
                released::Answer::Note(note) => Some(Answer::Note(note)),
                _ => None,
            })))
        }
        _ => Err("the question is not about the console"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::console::Middle;
    use crate::query::moment::MomentRequest;
    use crate::query::race::RaceSearch;
    use serde_json::{Value, json};

    fn search(subject: Subject) -> Question {
        Question::Search(Search::all(subject))
    }

    fn with_values(subject: Subject, conditions: &[&str]) -> Question {
        let conditions = conditions.iter().map(|text| text.to_string()).collect();
        let values = Some(ValueRequest { conditions, ..ValueRequest::default() });
        Question::Search(Search { values, ..Search::all(subject) })
    }

    /// Returns the keys of an encoded query whose values are not the defaults.
    fn keys(question: &Question) -> Value {
        let mut json: Value = serde_json::from_slice(&Query::from(question.clone()).encode()).unwrap();
        json.as_object_mut()
            .unwrap()
            .retain(|_, value| ![json!(null), json!(false), json!([])].contains(value));
        json
    }

    #[test]
    fn questions_keep_their_released_forms() {
        let of = |subject| json!({"search": {"subject": subject, "limit": null, "is_backward": false}});
        let process = TaskFilter { process: Some("init".into()) };
        let cases = [
            (search(Subject::code("main")), json!({"question": of(json!({"calls": "main"}))})),
            (search(Subject::code("uart.c:88")), json!({"question": of(json!({"calls": "uart.c:88"}))})),
            (search(Subject::Exceptions), json!({"question": of(json!("traps")), "only_exceptions": true})),
            (
                search(Subject::Races(RaceSearch::default())),
                json!({"question": of(json!("traps")), "races": {"memory": null, "is_backward": false, "limit": null}}),
            ),
            (
                with_values(Subject::Syscalls("read".into()), &["fd == 0"]),
                json!({
                    "question": of(json!({"calls": "read"})),
                    "values": {"print": null, "conditions": ["fd == 0"], "process": null, "backtrace": false, "syscalls": true},
                }),
            ),
            (
                Question::ConsoleLines(LineWindow { middle: Middle::Line(3), count: 9 }),
                json!({
                    "question": {"search": {"subject": {"console": "\n"}, "limit": 1, "is_backward": false}},
                    "lines": {"middle": {"line": 3}, "count": 9},
                }),
            ),
            (
                Question::Profile { coverage: Coverage::All, tasks: Some(process) },
                json!({"question": {"profile": "all"}, "tasks": {"process": "init", "only_switches": false}}),
            ),
            (
                Question::TaskSwitches(TaskFilter::default()),
                json!({"question": {"profile": "none"}, "tasks": {"process": null, "only_switches": true}}),
            ),
            (
                Question::Moment { icount: 7, request: MomentRequest::default() },
                json!({
                    "question": {"locate": {"pc": null, "icount": 7}},
                    "moment": {"cpu": null, "memory": null, "only_code": false},
                }),
            ),
        ];
        for (question, json) in cases {
            assert_eq!(keys(&question), json);
            assert_eq!(Query::decode(json.to_string().as_bytes()).unwrap().question, question);
        }
    }

    #[test]
    fn older_release_refuses_the_typed_form() {
        let query = Query::from(search(Subject::Exceptions));
        let json = serde_json::to_vec(&Typed { typed: &query }).unwrap();
        assert_eq!(Query::decode(&json).unwrap(), query);
        assert!(serde_json::from_slice::<released::Query>(&json).is_err());
    }

    #[test]
    fn query_in_both_forms_is_refused() {
        let query = Query::from(search(Subject::Exceptions));
        let mut json: serde_json::Value = serde_json::from_slice(&query.encode()).unwrap();
        json["typed"] = serde_json::to_value(&query).unwrap();
        assert!(Query::decode(json.to_string().as_bytes()).is_err());
    }

    #[test]
    fn values_travel_beside_the_text_of_a_hit() {
        let hit = Hit { text: Some("ecall".into()), ..Hit::new(5, HitKind::Exception) };
        let mut values = HitValues::default();
        values.values.push(("a0".into(), "1".into()));
        let answer = Answer::Hits(vec![Match { hit, values: Some(values) }]);
        let question = with_values(Subject::Traps, &["a0"]);
        assert_eq!(Answer::from_wire(answer.clone().into_wire(), &question).unwrap(), answer);
    }

    #[test]
    fn refuses_the_hits_of_a_node_that_has_ignored_an_option() {
        let is_refused = |question, kind| {
            let answer = Answer::from_wire(released::Answer::Hits(vec![Hit::new(5, kind)]), &question);
            matches!(answer, Err(AnswerError::Ignored(_)))
        };
        assert!(is_refused(search(Subject::Races(RaceSearch::default())), HitKind::Exception));
        assert!(is_refused(search(Subject::Exceptions), HitKind::Interrupt));
        assert!(is_refused(with_values(Subject::Traps, &["a0"]), HitKind::Interrupt));
        assert!(is_refused(with_values(Subject::Syscalls("read".into()), &[]), HitKind::Call));
        assert!(!is_refused(search(Subject::Exceptions), HitKind::Exception));
        assert!(!is_refused(with_values(Subject::code("main"), &[]), HitKind::Call));
    }
}
