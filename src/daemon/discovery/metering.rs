//! Keeps gossip away from metered workers ([`skep_model::dispatcher`]).
//!
//! Such a worker gossips only while it has no session, to find managers that have moved. Otherwise
//! it sends its load in the session. The other nodes start no round with its router's address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_base::id::NodeId;
use skep_host::peers::Outbox;
use skep_logic::mesh::{MeshRecord, MeshRecords};
use skep_model::load::NodeLoad;
use skep_model::protocol::peer::Message;

#[derive(Debug, Default)]
pub(super) struct Metering {
    /// This node is metered and has a session, so it does not gossip.
    pub(super) is_silent: bool,
    pub(super) workers: BTreeMap<NodeId, IpAddr>,
    /// The addresses that only metered workers have.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The load that the leader has received in this session.
    pub(super) sent_load: Option<NodeLoad>,
}

impl Metering {
    /// Returns whether the addresses have changed.
    pub(super) fn update(&mut self, records: &MeshRecords) -> bool {
        self.workers = records.metered_workers().collect();
        let mut addresses: BTreeSet<IpAddr> = self.workers.values().copied().collect();
        for record in records.nodes() {
            if let MeshRecord::Node { address, ping_interval: None, .. } = record {
                addresses.remove(address);
            }
        }
        let has_changed = self.addresses != addresses;
        self.addresses = addresses;
        has_changed
    }

    /// Decides whether the node `local` is silent. If so, sends its load unless the leader has a
    /// similar one.
    pub(super) fn use_session(
        &mut self,
        local: NodeId,
        session: Option<&Outbox>,
        load: Option<&NodeLoad>,
    ) {
        let is_metered = self.workers.contains_key(&local);
        let session = if is_metered { session } else { None };
        self.is_silent = session.is_some();
        if let Some((session, load)) = session.zip(load)
            && !self.sent_load.as_ref().is_some_and(|sent| sent.resembles(load))
            && session.push(&Message::Load(load.to_string()))
        {
            self.sent_load = Some(load.clone());
        }
    }
}
