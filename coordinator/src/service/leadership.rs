//! Which of several coordinators leads: the last that has taken over. It says so in the store again and again, and the
//! others stand by until it is silent there. Should two lead for a moment, the store takes writes from the later one alone.

use heddle_link::serve::Ready;
use heddle_proto::v1;
use heddle_store::{StoreClient, StoreError};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The row that names the leader.
const KEY: &str = "coordinator";
/// It is written, and looked at, so often.
const BEAT: Duration = Duration::from_secs(1);
/// A leader that has not written for so long has ended, or is cut off from the store, and then stands back by itself.
const SILENCE: Duration = Duration::from_secs(4);
/// A coordinator that does not lead yet says what it waits for after so long.
const SAYS_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Leader {
    /// For people.
    address: String,
    epoch: u64,
    /// Counts up.
    beat: u64,
}

/// A leader's signs of life.
pub(crate) struct Leadership {
    store: StoreClient,
    leader: Leader,
    /// The store has no room for them, so another coordinator may lead, too.
    is_unheard: Arc<AtomicBool>,
}

impl Leadership {
    /// Says that the coordinator of this epoch leads.
    pub(crate) async fn begin(
        store: &StoreClient,
        epoch: u64,
        address: &str,
        is_unheard: Arc<AtomicBool>,
    ) -> Result<Leadership, StoreError> {
        let leader = Leader { address: address.into(), epoch, beat: 0 };
        let mut leadership = Leadership { store: store.with_patience(BEAT), leader, is_unheard };
        leadership.beat().await?;
        Ok(leadership)
    }

    async fn beat(&mut self) -> Result<(), StoreError> {
        self.leader.beat += 1;
        let value = serde_json::to_vec(&self.leader).expect("it has string keys only").into();
        let row = v1::MetaRow { key: KEY.into(), value };
        let written = self.store.meta_write(self.leader.epoch, vec![row], vec![]).await;
        // Deletions need a coordinator. So each leads, and writes nothing, until there is room.
        let is_full = matches!(written, Err(StoreError::Full(_)));
        self.is_unheard.store(is_full, Ordering::Relaxed);
        if is_full { Ok(()) } else { written }
    }

    /// Goes on saying it; ends with the reason why it leads no more.
    pub(crate) async fn go_on(mut self) -> String {
        let mut said = Instant::now();
        loop {
            tokio::time::sleep(BEAT).await;
            match self.beat().await {
                Ok(()) => said = Instant::now(),
                Err(StoreError::Fenced(_)) => return "another coordinator has taken over".into(),
                Err(error) if said.elapsed() > SILENCE => {
                    return format!("it can't reach the store: {error}");
                }
                Err(_) => {}
            }
        }
    }
}

/// Waits until nobody leads; `ready` says for whom.
pub(crate) async fn stand_by(store: &StoreClient, ready: &watch::Sender<Ready>) {
    let (mut heard, mut last) = (Instant::now(), None);
    loop {
        let why = match of_store(store, store.meta_scan(KEY)).await {
            Ok(rows) => {
                let row = rows.into_iter().find(|row| row.key == KEY);
                let Some(leader) = row.and_then(|row| serde_json::from_slice::<Leader>(&row.value).ok())
                else {
                    return;
                };
                let why = format!("it stands by for {}", leader.address);
                if last.as_ref() != Some(&leader) {
                    (heard, last) = (Instant::now(), Some(leader));
                } else if heard.elapsed() > SILENCE {
                    tracing::warn!(silent = last.unwrap_or_default().address, "takes over as coordinator");
                    return;
                }
                why
            }
            // The leader can't do anything either.
            Err(error) => {
                heard = Instant::now();
                waits(&error)
            }
        };
        let _before = ready.send_replace(Err(why));
        tokio::time::sleep(BEAT).await;
    }
}

/// Says in `ready`, for ever, whether the store answers.
pub(crate) async fn watch_store(store: StoreClient, ready: watch::Sender<Ready>) {
    let store = store.with_patience(SAYS_AFTER);
    loop {
        tokio::time::sleep(BEAT).await;
        let _before = ready.send_replace(store.meta_scan(KEY).await.map(drop).map_err(|error| waits(&error)));
    }
}

fn waits(error: &StoreError) -> String {
    format!("it waits for the store: {error}")
}

/// The store's answer, with a warning if it is late.
pub(crate) async fn of_store<T>(store: &StoreClient, answer: impl Future<Output = T>) -> T {
    let mut answer = std::pin::pin!(answer);
    if let Ok(answer) = tokio::time::timeout(SAYS_AFTER, &mut answer).await {
        return answer;
    }
    tracing::warn!(replicas = ?store.addresses(), "waiting for a majority of the store");
    answer.await
}
