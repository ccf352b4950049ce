//! Searches the [index of recordings](crate::state::index).
//!
//! A shard's index is incomplete until all replicas are upgraded and its leader has added the older recordings. Until
//! then, the replica keeps the same rows in memory: the first search builds them from the manifests, and later searches
//! update them from the recordings that have changed.

use crate::error::Error;
use crate::state::catalog::{Catalog, key_after};
use crate::state::index::{self, Description, IndexRow, Position, Term};
use crate::state::rows::MemRows;
use crate::state::schema::{Key, RecordingRow, RecordingState, decode};
use heddle_proto::RecordingId;
use heddle_store::wire::TrashScope;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of rows that one step of a search reads from one term of a shard, at least and at most.
const STEP_ROWS_MIN: usize = 16;
const STEP_ROWS_MAX: usize = 1024;
/// The number of rows after which a search returns, even if it has found too little.
const VISITED_MAX: usize = 32 << 10;

/// The next positions of a term, and the position up to which they are complete unless they are the last.
type List = (Vec<Position>, Option<Position>);

/// A shared handle to the index of all shards.
#[derive(Clone)]
pub(crate) struct Index {
    catalog: Catalog,
    shards: u32,
    in_memory: Arc<Mutex<Option<Catalog>>>,
}

/// The conditions of a search.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    /// Terms for names and labels, which an opaque recording matches too.
    pub(crate) described: Vec<Term>,
    /// Terms that a recording must have in any case.
    pub(crate) required: Vec<Term>,
    pub(crate) state: Option<RecordingState>,
    pub(crate) scope: TrashScope,
}

/// A recording that a search has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hit {
    pub(crate) position: Position,
    pub(crate) shard: u32,
}

/// The rows of the index, wherever they are.
pub(crate) struct IndexRows<'a> {
    rows: &'a Catalog,
    shards: u32,
}

impl Filter {
    fn accepts(&self, row: &IndexRow) -> bool {
        let terms = row.terms();
        let has_all = |wanted: &[Term]| wanted.iter().all(|term| terms.contains(term));
        // A restore opens a recording with its mark. The coordinator must see it, in case the restore is abandoned.
        let is_in_trash = terms.contains(&Term::TRASH) && row.state() != RecordingState::Recording;
        row.state() != RecordingState::Deleted
            && self.state.is_none_or(|state| state == row.state())
            && self.scope.covers(is_in_trash)
            && has_all(&self.required)
            && (has_all(&self.described) || terms.contains(&Term::OPAQUE))
    }

    /// Returns terms that every accepted recording has, unless it is opaque.
    pub(crate) fn terms(&self) -> Vec<Term> {
        let mut terms = [&self.described[..], &self.required].concat();
        terms.extend((self.scope == TrashScope::Only).then_some(Term::TRASH));
        terms.extend(match self.state {
            Some(RecordingState::Recording) => Some(Term::OPEN),
            Some(RecordingState::Truncated) => Some(Term::TRUNCATED),
            _ => None,
        });
        terms
    }
}

impl Index {
    pub(crate) fn new(catalog: Catalog, shards: u32) -> Index {
        Index { catalog, shards, in_memory: Arc::default() }
    }

    /// Runs `query` on a thread that may block. It completes even if the client cancels its request.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(IndexRows<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let index = self.clone();
        let task = move || query(IndexRows { rows: &index.current_rows()?, shards: index.shards });
        tokio::task::spawn_blocking(task).await.map_err(|_| Error::Stopped)?
    }

    fn current_rows(&self) -> Result<Catalog, Error> {
        let mut in_memory = self.in_memory.lock();
        let mut is_complete = true;
        for shard in 1..=self.shards {
            is_complete &= self.catalog.raw(&Key::index_complete(shard).0)?.is_some();
        }
        if is_complete {
            if in_memory.take().is_some() {
                self.catalog.take_changed_recordings(false);
            }
            return Ok(self.catalog.clone());
        }
        // Take the changes before the scan, so that a recording that changes during it is in the next update.
        let changed = self.catalog.take_changed_recordings(true);
        // After an error, the next search starts again.
        let (rows, changed) = match in_memory.take().zip(changed) {
            Some(known) => known,
            None => {
                let mut changed = BTreeSet::new();
                for shard in 1..=self.shards {
                    self.catalog.visit(Key::span_of(shard, b'r', &[]), |key, _| {
                        changed.insert((shard, Key::id_of(key)));
                        Ok(())
                    })?;
                }
                (Catalog::new(Arc::<MemRows>::default()), changed)
            }
        };
        for (shard, id) in changed {
            let key = Key::recording(shard, id);
            let indexed = self.catalog.get::<RecordingRow>(&key)?.map(|row| {
                let manifest = self.catalog.read(&key.0, row.manifest).unwrap_or_default();
                IndexRow::unchecked(Description::of(&manifest), row.state)
            });
            index::write(&mut rows.begin(), shard, id, indexed)?;
            rows.freeze().map_or(Ok(()), |changes| rows.rows().apply(&changes))?;
            rows.thaw();
        }
        Ok(in_memory.insert(rows).clone())
    }
}

impl IndexRows<'_> {
    /// Returns up to `limit` accepted recordings that follow `after`, newest first. Also returns the position to
    /// continue after, unless the search has reached the end.
    pub(crate) fn newest(
        &self,
        filter: &Filter,
        mut after: Option<Position>,
        limit: usize,
    ) -> Result<(Vec<Hit>, Option<Position>), Error> {
        let mut hits = vec![];
        let mut visited = 0;
        let mut step = (limit.saturating_mul(2) / self.shards as usize).clamp(STEP_ROWS_MIN, STEP_ROWS_MAX);
        while visited < VISITED_MAX {
            let mut candidates = BTreeSet::new();
            // The candidates are complete up to this position, or up to the end without one.
            let mut frontier = None;
            for shard in 1..=self.shards {
                for (positions, end) in self.lists(filter, shard, after, step)? {
                    visited += positions.len().max(if end.is_some() { step } else { 0 });
                    candidates.extend(positions.into_iter().map(|position| (position, shard)));
                    frontier = frontier.into_iter().chain(end).min();
                }
            }
            for (position, shard) in candidates {
                if frontier.is_some_and(|frontier| position > frontier) {
                    break;
                }
                if self.accepts(filter, Hit { position, shard })? {
                    hits.push(Hit { position, shard });
                    if hits.len() >= limit {
                        return Ok((hits, Some(position)));
                    }
                }
            }
            after = frontier;
            if after.is_none() {
                break;
            }
            step = (2 * step).min(STEP_ROWS_MAX);
        }
        Ok((hits, after))
    }

    /// Returns all recordings that a filter may accept, or `None` if a shard has more than `limit`.
    pub(crate) fn candidates(&self, filter: &Filter, limit: usize) -> Result<Option<Vec<Hit>>, Error> {
        let mut hits = vec![];
        for shard in 1..=self.shards {
            let mut found = BTreeSet::new();
            let mut after = None;
            loop {
                let (lists, ends): (Vec<_>, Vec<_>) =
                    self.lists(filter, shard, after, STEP_ROWS_MAX)?.into_iter().unzip();
                found.extend(lists.into_iter().flatten());
                after = ends.into_iter().flatten().min();
                match after {
                    None => break,
                    Some(_) if found.len() > limit => return Ok(None),
                    Some(_) => {}
                }
            }
            hits.extend(found.into_iter().map(|position| Hit { position, shard }));
        }
        Ok(Some(hits))
    }

    /// Returns whether a candidate exists and passes a filter.
    pub(crate) fn accepts(&self, filter: &Filter, Hit { position, shard }: Hit) -> Result<bool, Error> {
        let row = self.rows.get::<IndexRow>(&Key::indexed(shard, position.id()))?;
        Ok(row.is_some_and(|row| row.position(position.id()) == position && filter.accepts(&row)))
    }

    /// Returns up to `limit` accepted recordings with ids in `from..=to`, ordered by id. Also returns the id to continue
    /// after, unless the search has reached `to`.
    pub(crate) fn by_id(
        &self,
        filter: &Filter,
        from: &[u8],
        to: RecordingId,
        limit: usize,
    ) -> Result<(Vec<Hit>, Option<RecordingId>), Error> {
        let mut hits = vec![];
        let mut frontier = None;
        for shard in 1..=self.shards {
            let (from, _) = Key::span_of(shard, b'I', from);
            let to = Key::indexed(shard, to).0;
            if from > to {
                break;
            }
            let (rows, next) = self.rows.range(&from, &to, limit.div_ceil(self.shards as usize))?;
            frontier = frontier.into_iter().chain(next.map(|next| Key::id_of(&next))).min();
            for (key, value) in rows {
                let row: IndexRow = decode(&key, &value)?;
                hits.extend(
                    filter.accepts(&row).then(|| Hit { position: row.position(Key::id_of(&key)), shard }),
                );
            }
        }
        hits.retain(|hit| frontier.is_none_or(|frontier| hit.position.id() <= frontier));
        hits.sort_by_key(|hit| hit.position.id());
        Ok((hits, frontier))
    }

    /// Returns the recordings of a shard whose deletion is unfinished.
    pub(crate) fn deleted(&self, shard: u32) -> Result<Vec<RecordingId>, Error> {
        let mut ids = vec![];
        self.rows.visit(Key::span_of(shard, b'T', &Term::DELETED.0), |key, _| {
            ids.push(Position::of_key(key).id());
            Ok(())
        })?;
        Ok(ids)
    }

    /// Returns the lists that together have a shard's next candidates for a filter.
    fn lists(
        &self,
        filter: &Filter,
        shard: u32,
        after: Option<Position>,
        limit: usize,
    ) -> Result<Vec<List>, Error> {
        let mut terms = filter.terms();
        terms.extend(terms.is_empty().then_some(Term::ANY));
        let lists = terms.iter().map(|term| self.list(shard, *term, after, limit));
        // The list that reaches furthest belongs to the rarest term, and has all recordings that have every term.
        let rarest =
            lists.collect::<Result<Vec<_>, _>>()?.into_iter().max_by_key(|(_, end)| (end.is_none(), *end));
        let opaque = (!filter.described.is_empty()).then(|| self.list(shard, Term::OPAQUE, after, limit));
        Ok(rarest.into_iter().chain(opaque.transpose()?).collect())
    }

    fn list(&self, shard: u32, term: Term, after: Option<Position>, limit: usize) -> Result<List, Error> {
        let (first, last) = Key::span_of(shard, b'T', &term.0);
        let from = after.map_or(first, |after| key_after(&after.key(shard, term)));
        let (rows, next) = self.rows.range(&from, &last, limit)?;
        let end = next.map(|next| Position::of_key(&next[..next.len() - 1]));
        Ok((rows.iter().map(|(key, _)| Position::of_key(key)).collect(), end))
    }
}
