//! The script commands that concern volumes.

use std::fmt::Write as _;

use skep_model::object::Object;
use skep_model::resource::Resource;
use skep_model::volume::{Claim, NodeVolume};

use super::{Harness, letter, node_id};
use crate::orchestrator::{Transaction, release_volume, update_records};
use crate::scheduler::NodeTable;
use crate::volume_record::VolumeRecord;

impl Harness {
    /// `VOLUME NODE`: the service `other` claims the volume there.
    pub(super) fn claim(&mut self, text: &str) {
        let (volume, node) = text.split_once(' ').expect("a volume and a node");
        self.edit(|tx| {
            tx.data.edit(&volume.into()).claim("other", tx.store.node(node_id(node)).unwrap(), None)
        });
    }

    pub(super) fn release(&mut self, volume: &str) {
        if let Err(error) = self.edit(|tx| release_volume(tx, &volume.into(), |_| false)) {
            writeln!(self.output, "{error}").unwrap();
        }
    }

    /// `NODE VOLUME [remote]`: the node reports this volume alone, or none with `-`.
    pub(super) fn report_volume(&mut self, text: &str) {
        let args: Vec<&str> = text.split(' ').collect();
        let mut node = self.store.node(node_id(args[0])).unwrap().as_ref().clone();
        let volume = NodeVolume { name: args[1].into(), local: args.len() == 2, ..<_>::default() };
        node.description.volumes = Some(Vec::from_iter((args[1] != "-").then_some(volume)));
        self.put(Object::Node(Box::new(node)));
        self.edit(|tx| update_records(tx, &[node_id(args[0])]));
    }

    pub(super) fn log_claims(&mut self, resource: &Resource) {
        let format_claim = |claim: &Claim| {
            let provisional = if claim.provisional.is_some() { " (provisional)" } else { "" };
            format!("{} on {}{provisional}", claim.service, letter(claim.node))
        };
        let record = VolumeRecord::decode(&resource.payload).unwrap();
        let released = record.released.iter().map(|node| format!("released on {}", letter(*node)));
        let claims: Vec<String> = record.claims.iter().map(format_claim).chain(released).collect();
        writeln!(self.output, "volume {}: {}", resource.name, claims.join(", ")).unwrap();
    }

    fn edit<R>(&mut self, change: impl FnOnce(&mut Transaction<'_>) -> R) -> R {
        let (now, nodes) = (self.now(), NodeTable::new(&self.store, &self.states));
        let mut tx = Transaction::new(&self.store, &nodes, &mut self.rng, now);
        let result = change(&mut tx);
        let changes = tx.into_changes();
        self.log_changes(&changes);
        self.write(changes);
        result
    }
}
