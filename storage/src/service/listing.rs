//! Serves `List`, which orders recordings by id, and `Search`, which orders them by age.

use crate::error::Error;
use crate::service::index::{Filter, Hit, IndexRows};
use crate::service::recordings::{describe, read_manifest, recording_row};
use crate::service::{StoreService, internal, recording_id};
use crate::state::catalog::key_after;
use crate::state::index::{Position, Term};
use crate::state::schema::{Key, RecordingState};
use heddle_link::caller::Caller;
use heddle_proto::{RecordingId, v1, wire};
use heddle_store::wire::{SEARCH_MAX, TrashScope};
use prost::Message as _;
use std::collections::HashMap;
use tonic::{Code, Status};

/// Once a reply exceeds this many bytes, no more rows are added, and the client requests the rest. This is far enough
/// below the message size limit that the last row always fits.
pub(super) const LISTED_BYTES: usize = 1 << 20;
/// The minimum number of hex digits for a name to be treated as a prefix of a recording id.
const ID_DIGITS_MIN: usize = 4;
/// The number of a shard's candidates up to which `List` sorts them for each page. With more, reading all ids in order
/// costs less.
const SORTED_MAX: usize = 16 << 10;
const LAST_ID: RecordingId = RecordingId([0xff; 16]);

impl StoreService {
    pub(super) async fn handle_list(
        &self,
        caller: &Caller,
        request: v1::ListRequest,
        scope: TrashScope,
    ) -> Result<v1::ListReply, Status> {
        let Some(filter) = filter_of(caller, &request.labels, &request.state, scope) else {
            return Ok(v1::ListReply::default());
        };
        let mut after = (!request.after.is_empty()).then(|| recording_id(&request.after)).transpose()?;
        self.shards.read_index_all().await?;
        // The client continues after the last recording of a page, so only the last page may be empty.
        loop {
            let query = ListQuery {
                filter: filter.clone(),
                name: request.name.clone(),
                newest: request.newest,
                after,
            };
            let (hits, next) = self.index.query(move |rows| query.run(&rows)).await.map_err(internal)?;
            let (mut recordings, cut_after) = self.read_hits(caller, &hits).await?;
            recordings.retain(|row| is_named(row, &request.name));
            after = cut_after.map(Position::id).or(next);
            if !recordings.is_empty() || after.is_none() {
                return Ok(v1::ListReply { recordings, more: after.is_some() });
            }
        }
    }

    pub(super) async fn handle_search(
        &self,
        caller: &Caller,
        request: v1::SearchRequest,
        scope: TrashScope,
    ) -> Result<v1::SearchReply, Status> {
        let Some(mut filter) = filter_of(caller, &request.labels, &request.state, scope) else {
            return Ok(v1::SearchReply::default());
        };
        let term = |text: &str, of: fn(&str) -> Term| (!text.is_empty()).then(|| of(text));
        filter.described.extend(term(&request.name, Term::name));
        filter.described.extend(term(&request.outcome, Term::outcome));
        filter.described.extend(request.has_age_label.then_some(Term::AGE_LABEL));
        filter.required.extend(term(&request.evicted_with_file, Term::file));
        filter.required.extend(request.unsettled.then_some(Term::UNSETTLED));
        filter.required.extend(request.staged.then_some(Term::STAGED));
        let position = |before: v1::Age| {
            Ok::<_, Status>(Position::new(before.unix_ms, recording_id(&before.recording)?))
        };
        let after = request.before.map(position).transpose()?;
        let limit = Some(request.limit as usize)
            .filter(|limit| (1..SEARCH_MAX).contains(limit))
            .unwrap_or(SEARCH_MAX);
        self.shards.read_index_all().await?;
        let (hits, next) =
            self.index.query(move |rows| rows.newest(&filter, after, limit)).await.map_err(internal)?;
        let (recordings, cut_after) = self.read_hits(caller, &hits).await?;
        let age = |next: Position| v1::Age {
            unix_ms: next.created_unix_ms(),
            recording: next.id().to_vec().into(),
        };
        Ok(v1::SearchReply { recordings, next: cut_after.or(next).map(age) })
    }

    pub(super) async fn handle_get_many(
        &self,
        caller: &Caller,
        request: v1::GetManyRequest,
    ) -> Result<v1::GetManyReply, Status> {
        self.shards.read_index(0).await?;
        self.shards.read_index_all().await?;
        let mut reply = v1::GetManyReply::default();
        let mut bytes = 0;
        for id in request.recordings.iter().take(SEARCH_MAX) {
            let id = recording_id(id)?;
            if let Some(shard) = self.catalog.get(&Key::placement(id)).map_err(internal)?
                && let Some(row) = self.read_row(caller, shard, id).await?
            {
                bytes += row.encoded_len();
                reply.recordings.push(row);
            }
            reply.handled += 1;
            if bytes > LISTED_BYTES {
                break;
            }
        }
        Ok(reply)
    }

    /// Reads as many of the hits as fit in a reply. Also returns the position of the last one read, if some remain.
    async fn read_hits(
        &self,
        caller: &Caller,
        hits: &[Hit],
    ) -> Result<(Vec<v1::RecordingRow>, Option<Position>), Status> {
        let mut rows = vec![];
        let mut bytes = 0;
        for (number, hit) in hits.iter().enumerate() {
            if let Some(row) = self.read_row(caller, hit.shard, hit.position.id()).await? {
                bytes += row.encoded_len();
                rows.push(row);
            }
            if bytes > LISTED_BYTES && number + 1 < hits.len() {
                return Ok((rows, Some(hit.position)));
            }
            // Reading rows does not wait, and would otherwise keep other requests from this thread.
            tokio::task::consume_budget().await;
        }
        Ok((rows, None))
    }

    /// Returns a recording, unless it does not exist or the caller may not see it.
    async fn read_row(
        &self,
        caller: &Caller,
        shard: u32,
        id: RecordingId,
    ) -> Result<Option<v1::RecordingRow>, Status> {
        let row = match recording_row(&self.catalog, shard, id) {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            found => found?,
        };
        let manifest = match read_manifest(&self.reader, shard, id, &row).await {
            // A manifest that is corrupt on all replicas must not prevent listing other recordings.
            Err(status) if status.code() == Code::DataLoss => Default::default(),
            manifest => manifest?,
        };
        if self.authorizer.authorize_manifest(caller, &manifest).is_err() {
            return Ok(None);
        }
        Ok(Some(v1::RecordingRow { manifest, ..describe(&self.catalog, shard, id, row)? }))
    }
}

/// Returns the filter for a request in the caller's label scope, or `None` if nothing can match.
fn filter_of(
    caller: &Caller,
    labels: &HashMap<String, String>,
    state: &str,
    scope: TrashScope,
) -> Option<Filter> {
    let state = match state.parse() {
        _ if state.is_empty() => None,
        Ok(wire::RecordingState::Recording) => Some(RecordingState::Recording),
        Ok(wire::RecordingState::Sealed) => Some(RecordingState::Sealed),
        Ok(wire::RecordingState::Cut) => Some(RecordingState::Truncated),
        _ => return None,
    };
    let labels = labels.iter().chain(caller.only().into_iter().flatten());
    let described = labels.map(|(key, value)| Term::label(key, value)).collect();
    Some(Filter { described, required: vec![], state, scope })
}

/// Returns whether `List` includes a recording that the index has found for `name`. The index also finds a label `name`.
fn is_named(row: &v1::RecordingRow, name: &str) -> bool {
    let has_name = || {
        serde_json::from_slice(&row.manifest)
            .map_or(true, |json: serde_json::Value| json["name"].as_str().is_none_or(|actual| actual == name))
    };
    name.is_empty()
        || id_range(name).is_some_and(|(first, last)| (first.0..=last.0).contains(&id_of(row)))
        || has_name()
}

fn id_of(row: &v1::RecordingRow) -> [u8; 16] {
    row.recording.first_chunk().copied().unwrap_or_default()
}

/// Returns the first and the last id that start with `name`, if it can be a prefix of an id.
fn id_range(name: &str) -> Option<(RecordingId, RecordingId)> {
    let is_hex =
        (ID_DIGITS_MIN..=32).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let bound = |fill: &str| {
        let digits = format!("{name}{}", fill.repeat(32 - name.len()));
        u128::from_str_radix(&digits, 16).ok().map(|number| RecordingId(number.to_be_bytes()))
    };
    is_hex.then(|| bound("0").zip(bound("f")))?
}

/// The search for one page of `List`.
struct ListQuery {
    filter: Filter,
    name: String,
    newest: u32,
    after: Option<RecordingId>,
}

impl ListQuery {
    /// Returns hits that are ordered by id, and the id to continue after if more may follow.
    fn run(&self, rows: &IndexRows<'_>) -> Result<(Vec<Hit>, Option<RecordingId>), Error> {
        let mut filter = self.filter.clone();
        filter.described.extend((!self.name.is_empty()).then(|| Term::name(&self.name)));
        let candidates = match self.newest {
            0 if filter.terms().is_empty() => None,
            0 => rows.candidates(&filter, SORTED_MAX)?,
            count if self.name.is_empty() => Some(newest(rows, &filter, count as usize)?),
            // An unreadable recording may be the newest with the name.
            count => {
                let opaque = Filter { described: vec![Term::OPAQUE], ..filter.clone() };
                Some([newest(rows, &filter, count as usize)?, newest(rows, &opaque, usize::MAX)?].concat())
            }
        };
        let from = self.after.map(|after| key_after(&after.0)).unwrap_or_default();
        let (mut hits, mut next) = match candidates {
            Some(candidates) => self.page_of(rows, &filter, candidates)?,
            None => rows.by_id(&filter, &from, LAST_ID, SEARCH_MAX)?,
        };
        if let Some((first, last)) = id_range(&self.name) {
            let (found, end) = rows.by_id(&self.filter, &from.max(first.to_vec()), last, SEARCH_MAX)?;
            next = next.into_iter().chain(end).min();
            hits.extend(found);
            hits.retain(|hit| next.is_none_or(|next| hit.position.id() <= next));
            hits.sort_by_key(|hit| hit.position.id());
            hits.dedup();
        }
        Ok((hits, next))
    }

    fn page_of(
        &self,
        rows: &IndexRows<'_>,
        filter: &Filter,
        mut candidates: Vec<Hit>,
    ) -> Result<(Vec<Hit>, Option<RecordingId>), Error> {
        candidates.retain(|hit| self.after.is_none_or(|after| hit.position.id() > after));
        candidates.sort_by_key(|hit| hit.position.id());
        candidates.dedup();
        let mut hits = vec![];
        for candidate in candidates {
            hits.extend(rows.accepts(filter, candidate)?.then_some(candidate));
            if hits.len() == SEARCH_MAX {
                return Ok((hits, Some(candidate.position.id())));
            }
        }
        Ok((hits, None))
    }
}

/// Returns the `count` newest recordings that a filter accepts.
fn newest(rows: &IndexRows<'_>, filter: &Filter, count: usize) -> Result<Vec<Hit>, Error> {
    let mut hits = vec![];
    let mut after = None;
    loop {
        let (found, next) = rows.newest(filter, after, count - hits.len())?;
        hits.extend(found);
        after = next;
        if after.is_none() || hits.len() >= count {
            return Ok(hits);
        }
    }
}
