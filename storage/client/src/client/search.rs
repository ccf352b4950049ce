//! Reads recordings and the coordinator's rows page by page, or several by their keys.

use super::{Client, Route, StoreClient, StoreError};
use crate::wire::{SEARCH_MAX, TrashScope};
use heddle_link::boxed;
use heddle_proto::{Manifest, RecordingId, v1};
use std::cmp::Reverse;
use tonic::{Code, Request, Response, Status};

/// A listing of recordings that is read one page at a time.
pub struct Pages {
    store: StoreClient,
    scope: TrashScope,
    next: Option<PageRequest>,
}

enum PageRequest {
    ById(v1::ListRequest),
    ByAge(v1::SearchRequest),
}

impl Pages {
    /// Returns the next page, which is not empty, or `None` at the end. After an error, the call can be repeated.
    #[boxed]
    pub async fn next_page(&mut self) -> Result<Option<Vec<v1::RecordingRow>>, StoreError> {
        while let Some(request) = &mut self.next {
            let (rows, has_more) = match request {
                PageRequest::ById(request) => {
                    let reply = self.store.list_page(request, self.scope).await?;
                    request.after =
                        reply.recordings.last().map(|row| row.recording.clone()).unwrap_or_default();
                    (reply.recordings, reply.more && !request.after.is_empty())
                }
                PageRequest::ByAge(request) => {
                    let reply = self.store.search_page(request, self.scope).await?;
                    request.before = reply.next;
                    (reply.recordings, request.before.is_some())
                }
            };
            if !has_more {
                self.next = None;
            }
            if !rows.is_empty() {
                return Ok(Some(rows));
            }
        }
        Ok(None)
    }

    /// Returns the recordings of all remaining pages.
    pub async fn collect(mut self) -> Result<Vec<v1::RecordingRow>, StoreError> {
        let mut all = vec![];
        while let Some(page) = self.next_page().await? {
            all.extend(page);
        }
        Ok(all)
    }
}

/// A listing of the coordinator's rows that is read one page at a time.
pub struct MetaPages {
    store: StoreClient,
    prefix: String,
    /// The last key that was read, or `None` at the end.
    after: Option<String>,
}

impl MetaPages {
    /// Returns the next page, or `None` at the end.
    pub async fn next_page(&mut self) -> Result<Option<Vec<v1::MetaRow>>, StoreError> {
        let Some(after) = &self.after else { return Ok(None) };
        let (rows, has_more) = self.store.meta_page(&self.prefix, after).await?;
        self.after = rows.last().filter(|_| has_more).map(|row| row.key.clone());
        Ok(Some(rows))
    }
}

impl StoreClient {
    /// Lists the coordinator's rows whose keys start with `prefix`, ordered by key.
    pub fn meta_pages(&self, prefix: &str) -> MetaPages {
        MetaPages { store: self.clone(), prefix: prefix.into(), after: Some(String::new()) }
    }

    /// Lists the recordings that match a filter, ordered by id. A store from an older release ignores the filter.
    pub fn pages_by_id(&self, filter: v1::ListRequest, scope: TrashScope) -> Pages {
        let filter = v1::ListRequest { after: Default::default(), ..filter };
        Pages { store: self.clone(), scope, next: Some(PageRequest::ById(filter)) }
    }

    /// Lists the recordings that may match a search, newest first. The caller must check all conditions but `before`. A
    /// store from before release 0.8.0 returns all recordings in one page.
    pub fn pages_by_age(&self, search: v1::SearchRequest, scope: TrashScope) -> Pages {
        Pages { store: self.clone(), scope, next: Some(PageRequest::ByAge(search)) }
    }

    async fn list_page(
        &self,
        request: &v1::ListRequest,
        scope: TrashScope,
    ) -> Result<v1::ListReply, StoreError> {
        self.call(
            Route::Shard(0),
            |mut client: Client| async move { client.list(in_scope(request, scope)).await },
        )
        .await
    }

    async fn search_page(
        &self,
        search: &v1::SearchRequest,
        scope: TrashScope,
    ) -> Result<v1::SearchReply, StoreError> {
        let ask =
            |mut client: Client| async move { if_supported(client.search(in_scope(search, scope)).await) };
        if let Some(reply) = self.call(Route::Shard(0), ask).await? {
            return Ok(reply);
        }
        // An older store has no detached recordings.
        if !search.evicted_with_file.is_empty() {
            return Ok(v1::SearchReply::default());
        }
        let filter = v1::ListRequest {
            labels: search.labels.clone(),
            state: search.state.clone(),
            ..Default::default()
        };
        let mut recordings = self.find_in(filter, scope).await?;
        let age = |row: &v1::RecordingRow| {
            (
                Manifest::decode(&row.manifest).map_or(0, |manifest| manifest.created_unix_ms),
                row.recording.clone(),
            )
        };
        if let Some(before) = &search.before {
            recordings.retain(|row| age(row) < (before.unix_ms, before.recording.clone()));
        }
        recordings.sort_by_cached_key(|row| Reverse(age(row)));
        Ok(v1::SearchReply { recordings, next: None })
    }

    /// Returns those of the recordings that exist, in the given order. They may be in the trash.
    #[boxed]
    pub async fn get_many(&self, mut ids: &[RecordingId]) -> Result<Vec<v1::RecordingRow>, StoreError> {
        let mut rows = vec![];
        while !ids.is_empty() {
            let recordings = ids.iter().take(SEARCH_MAX).map(|id| id.to_vec().into()).collect();
            let request = &v1::GetManyRequest { recordings };
            let ask =
                |mut client: Client| async move { if_supported(client.get_many(request.clone()).await) };
            let Some(reply) = self.call(Route::Shard(0), ask).await? else { break };
            rows.extend(reply.recordings);
            ids = ids.get(reply.handled.max(1) as usize..).unwrap_or_default();
        }
        for id in ids {
            match self.get(*id).await {
                Ok(row) => rows.push(row),
                Err(StoreError::NotFound(_) | StoreError::Denied(_)) => {}
                // Like a listing, return a recording whose manifest is corrupt without one.
                Err(StoreError::Corrupt(_)) => {
                    rows.push(v1::RecordingRow { recording: id.to_vec().into(), ..Default::default() });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(rows)
    }

    /// Returns those of the coordinator's rows with these keys that exist.
    #[boxed]
    pub async fn meta_get(&self, mut keys: &[String]) -> Result<Vec<v1::MetaRow>, StoreError> {
        let mut rows = vec![];
        while !keys.is_empty() {
            let request = &v1::MetaGetRequest { keys: keys.iter().take(SEARCH_MAX).cloned().collect() };
            let ask =
                |mut client: Client| async move { if_supported(client.meta_get(request.clone()).await) };
            let Some(reply) = self.call(Route::Shard(0), ask).await? else { break };
            rows.extend(reply.rows);
            keys = keys.get(reply.handled.max(1) as usize..).unwrap_or_default();
        }
        for key in keys {
            rows.extend(self.meta_page(key, "").await?.0.into_iter().find(|row| row.key == *key));
        }
        Ok(rows)
    }
}

fn in_scope<T: Clone>(message: &T, scope: TrashScope) -> Request<T> {
    let mut request = Request::new(message.clone());
    scope.attach(request.metadata_mut());
    request
}

/// Returns `None` for the error of a replica whose release lacks the method. With access control, such a replica
/// reserves unknown methods for the cluster's components.
pub(super) fn if_supported<T>(result: Result<Response<T>, Status>) -> Result<Response<Option<T>>, Status> {
    let is_reserved = |why: &str| why.contains("the role part") || why.contains("of all recordings");
    match result {
        Ok(response) => Ok(response.map(Some)),
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        Err(status) if status.code() == Code::PermissionDenied && is_reserved(status.message()) => {
            Ok(Response::new(None))
        }
        Err(status) => Err(status),
    }
}
