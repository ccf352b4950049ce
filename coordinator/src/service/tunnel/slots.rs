//! Limits the number of open tunnels, and shares them between users.
//!
//! A user gets another tunnel only while that user has fewer than are still free. One user can therefore take half
//! of the tunnels that the other users leave.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tonic::Status;

/// Counts the open tunnels. Clones share the counts.
#[derive(Clone)]
pub(super) struct Slots {
    limit: usize,
    /// The number of tunnels of each user who has any. Clients without TLS have no name.
    open: Arc<Mutex<HashMap<Option<String>, usize>>>,
}

/// The permission for one tunnel. Dropping it frees the slot.
pub(super) struct Slot {
    slots: Slots,
    user: Option<String>,
}

impl Slots {
    pub(super) fn new(limit: usize) -> Slots {
        Slots { limit, open: Arc::default() }
    }

    /// Takes a slot for `user`. Clients without a name cannot be told apart, so only the total limits them.
    pub(super) fn take(&self, user: Option<String>) -> Result<Slot, Status> {
        let mut open = self.open.lock();
        let free = self.limit - open.values().sum::<usize>();
        if free == 0 {
            return Err(Status::resource_exhausted(format!(
                "the coordinator already has {} open tunnels; run fewer clients at a time",
                self.limit
            )));
        }
        let held = open.get(&user).copied().unwrap_or(0);
        if let Some(name) = user.as_ref().filter(|_| held >= free) {
            return Err(Status::resource_exhausted(format!(
                "the user {name:?} already has {held} open tunnels, and the remaining {free} are reserved for \
                 other users; run fewer clients at a time"
            )));
        }
        open.insert(user.clone(), held + 1);
        Ok(Slot { slots: self.clone(), user })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = self.slots.open.lock();
        if let Some(held) = open.remove(&self.user).filter(|held| *held > 1) {
            open.insert(self.user.take(), held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Slot, Slots};

    fn take_all(slots: &Slots, user: Option<&str>) -> Vec<Slot> {
        (0..100).map_while(|_| slots.take(user.map(String::from)).ok()).collect()
    }

    #[test]
    fn user_gets_half_of_what_others_leave() {
        let slots = Slots::new(16);
        let held = [Some("ci"), Some("ann"), None, Some("bob")].map(|user| take_all(&slots, user));
        assert_eq!(held.each_ref().map(Vec::len), [8, 4, 4, 0]);
        drop(held);
        assert!(slots.open.lock().is_empty());
        assert_eq!(take_all(&slots, None).len(), 16);
    }
}
