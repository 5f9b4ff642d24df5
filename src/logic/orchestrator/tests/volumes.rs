//! The script commands that concern volumes.

use std::fmt::Write as _;

use super::{Lab, letter, node_id};
use crate::logic::orchestrator::{Draft, drop_obsolete_claims, release_volume};
use crate::logic::scheduler::Nodes;
use crate::model::object::Object;
use crate::model::resource::Resource;
use crate::model::volume::{Claim, NodeVolume, VolumeRecord};

impl Lab {
    /// `VOLUME NODE`: the service `other` claims the volume there.
    pub(super) fn claim(&mut self, text: &str) {
        let (volume, node) = text.split_once(' ').expect("a volume and a node");
        self.edit(|draft| {
            let mut record = draft.volume(volume);
            let (service, node_name) = ("other".to_owned(), node.to_owned());
            record.claims.push(Claim {
                service,
                node: node_id(node),
                node_name,
                provisional: None,
            });
            draft.set_volume(volume, record);
        });
    }

    pub(super) fn release(&mut self, volume: &str) {
        if let Err(error) = self.edit(|draft| release_volume(draft, volume, |_| false)) {
            writeln!(self.text, "{error}").unwrap();
        }
    }

    /// `NODE VOLUME [remote]`: the node reports this volume alone, or none with `-`.
    pub(super) fn report_volume(&mut self, text: &str) {
        let words: Vec<&str> = text.split(' ').collect();
        let mut node = self.store.node(node_id(words[0])).unwrap().as_ref().clone();
        let volume = NodeVolume { name: words[1].to_owned(), local: words.len() == 2 };
        node.description.volumes = Some(Vec::from_iter((words[1] != "-").then_some(volume)));
        self.edit(|draft| drop_obsolete_claims(draft, &node));
        self.put(Object::Node(Box::new(node)));
    }

    pub(super) fn show_claims(&mut self, resource: &Resource) {
        let show = |claim: &Claim| {
            let provisional = if claim.provisional.is_some() { " (provisional)" } else { "" };
            format!("{} on {}{provisional}", claim.service, letter(claim.node))
        };
        let record = VolumeRecord::decode(&resource.payload).unwrap();
        let released = record.released.iter().map(|node| format!("released on {}", letter(*node)));
        let claims: Vec<String> = record.claims.iter().map(show).chain(released).collect();
        writeln!(self.text, "volume {}: {}", resource.name, claims.join(", ")).unwrap();
    }

    fn edit<R>(&mut self, change: impl FnOnce(&mut Draft<'_>) -> R) -> R {
        let (now, nodes) = (self.now(), Nodes::new(&self.store, &self.states));
        let mut draft = Draft::new(&self.store, &nodes, &mut self.rng, now);
        let result = change(&mut draft);
        let changes = draft.into_changes();
        self.show(&changes);
        self.write(changes);
        result
    }
}
