//! Follows the store's membership, which decides where tunnels may lead. The addresses come only from the
//! coordinator's configuration and from the replicas, never from a client.

use heddle_link::tunnel::instance_id;
use heddle_proto::v1;
use heddle_proto::wire::DesiredState;
use heddle_store::StoreClient;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The pause between two polls of the replicas, and the timeout of one poll.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The members of the store, as the replicas have reported them.
#[derive(Debug, Default)]
pub(super) struct Members {
    cluster: Option<u64>,
    /// The replica id for each address. A replica may have several addresses.
    addresses: BTreeMap<String, u64>,
    /// The last instance id of each replica that has answered.
    instances: BTreeMap<u64, String>,
    /// The replicas that vote or learn in a shard. A replica that waits to be added is not among them.
    joined: BTreeSet<u64>,
    /// Removal is permanent, so a lagging replica cannot undo it.
    removed: BTreeSet<u64>,
}

/// The answer of the replica at one address.
struct Report {
    address: String,
    instance: String,
    reply: v1::ReplicasReply,
}

impl Members {
    /// Returns whether any replica has answered.
    pub(super) fn is_known(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns the id of the current member at `address`.
    pub(super) fn id_at(&self, address: &str) -> Option<u64> {
        self.addresses.get(address).copied().filter(|id| self.is_member(*id))
    }

    pub(super) fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the instance ids of the current members.
    pub(super) fn instances(&self) -> Vec<&str> {
        self.instances
            .iter()
            .filter(|(id, _)| self.is_member(**id))
            .map(|(_, instance)| &**instance)
            .collect()
    }

    fn is_member(&self, id: u64) -> bool {
        self.joined.contains(&id) && !self.is_removed(id)
    }

    /// Adds what one replica reports. Returns the replica's id, or `None` if it belongs to another cluster.
    fn add(&mut self, report: &Report) -> Option<u64> {
        let me = report.reply.me.as_ref()?;
        if *self.cluster.get_or_insert(report.reply.cluster) != report.reply.cluster {
            return None;
        }
        let rows = report.reply.peers.iter().chain([me]);
        self.removed.extend(rows.filter(|row| row.wish == DesiredState::Removed).map(|row| row.id));
        self.joined.extend(me.shards.iter().flat_map(|shard| shard.voters.iter().chain(&shard.learners)));
        self.addresses.insert(report.address.clone(), me.id);
        self.instances.insert(me.id, report.instance.clone());
        Some(me.id)
    }

    /// Ends a poll, given the reports that were added. A replica that has answered keeps only the addresses at which
    /// it answered, because it may have moved. A silent replica is expected where its peers say.
    fn end_poll(&mut self, reports: &[(u64, Report)]) {
        let has_answered = |id: u64| reports.iter().any(|(answering, _)| *answering == id);
        let is_confirmed = |address: &str| reports.iter().any(|(_, report)| report.address == address);
        self.addresses.retain(|address, id| is_confirmed(address) || !has_answered(*id));
        for peer in reports.iter().flat_map(|(_, report)| &report.reply.peers) {
            if self.is_member(peer.id) && !has_answered(peer.id) && !is_confirmed(&peer.address) {
                self.addresses.insert(peer.address.clone(), peer.id);
            }
        }
    }
}

/// Polls the replicas until nobody reads `members`.
pub(super) async fn follow(store: StoreClient, members: watch::Sender<Members>) {
    // The clients of an embedded cluster need no tunnels.
    if store.addresses().iter().all(|address| address.starts_with("unix:")) {
        return;
    }
    while !members.is_closed() {
        let mut addresses = store.addresses();
        {
            let members = members.borrow();
            addresses.extend(members.addresses.keys().cloned());
            addresses
                .retain(|address| members.addresses.get(address).is_none_or(|id| !members.is_removed(*id)));
        }
        poll(&store, addresses, &members).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks the replicas at `addresses`, and those that they name. Each answer takes effect at once, so that a silent
/// replica does not delay the others.
async fn poll(store: &StoreClient, mut addresses: Vec<String>, members: &watch::Sender<Members>) {
    let mut asked = BTreeSet::new();
    let mut asking = JoinSet::new();
    let mut reports = vec![];
    loop {
        for address in addresses.drain(..).filter(|address| asked.insert(address.clone())) {
            asking.spawn(ask(store.clone(), address));
        }
        let Some(answer) = asking.join_next().await else { break };
        let Ok(Some(report)) = answer else { continue };
        members.send_modify(|members| {
            let Some(id) = members.add(&report) else { return };
            let rows = report.reply.peers.iter().chain(&report.reply.me);
            addresses.extend(rows.filter(|row| members.is_member(row.id)).map(|row| row.address.clone()));
            reports.push((id, report));
        });
    }
    members.send_modify(|members| members.end_poll(&reports));
}

async fn ask(store: StoreClient, address: String) -> Option<Report> {
    let mut client = store.at(&address).ok()?;
    let response = timeout(POLL_INTERVAL, client.replicas(v1::ReplicasRequest {})).await.ok()?.ok()?;
    let instance = instance_id(response.metadata()).into();
    Some(Report { address, instance, reply: response.into_inner() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report of replica `id`, in a cluster whose voters are 1, 2 and 3.
    fn report(id: u64, address: &str, peers: &[(u64, &str, DesiredState)]) -> Report {
        let shards = vec![v1::ShardRow { voters: vec![1, 2, 3], ..Default::default() }];
        let peers = peers.iter().map(|(id, address, wish)| v1::ReplicaRow {
            id: *id,
            address: (*address).into(),
            wish: (*wish).into(),
            ..Default::default()
        });
        let me = Some(v1::ReplicaRow { id, shards, ..Default::default() });
        let reply = v1::ReplicasReply { me, peers: peers.collect(), ..Default::default() };
        Report { address: address.into(), instance: id.to_string(), reply }
    }

    fn apply(members: &mut Members, reports: Vec<Report>) {
        let added = reports.into_iter().filter_map(|report| Some((members.add(&report)?, report)));
        let added: Vec<_> = added.collect();
        members.end_poll(&added);
    }

    #[test]
    fn only_current_addresses_of_members_are_allowed() {
        use DesiredState::{Member, Removed};
        let allowed = |members: &Members| ["a", "b", "moved", "c", "waiting"].map(|at| members.id_at(at));
        let peers = [(2, "b", Member), (3, "c", Member), (4, "waiting", Member)];
        let mut members = Members::default();
        apply(&mut members, vec![report(1, "a", &peers), report(4, "waiting", &[])]);
        assert_eq!(allowed(&members), [Some(1), Some(2), None, Some(3), None]);
        apply(&mut members, vec![report(1, "a", &peers), report(2, "moved", &[(3, "c", Removed)])]);
        assert_eq!(allowed(&members), [Some(1), None, Some(2), None, None]);
        // The removed replica still runs, and does not know of its removal.
        apply(&mut members, vec![report(3, "c", &[])]);
        assert_eq!(allowed(&members), [Some(1), None, Some(2), None, None]);
        assert_eq!(members.instances(), ["1", "2"]);
    }
}
