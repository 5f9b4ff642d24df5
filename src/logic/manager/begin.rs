//! Bootstraps a cluster, and forces a new one after quorum is permanently lost.

use super::command::Asked;
use super::io::{CommandError, Input, Output};
use super::{Leads, Manager};
use crate::base::id::{NetworkId, RequestId};
use crate::base::time::{Now, Time};
use crate::logic::allocator::{self, subnets};
use crate::model::cluster::{BootstrapOptions, Cluster, ClusterSpec};
use crate::model::entry::{Change, Precondition};
use crate::model::network::{GWBRIDGE, Network, Subnet};
use crate::model::node::{Node, NodeDescription, NodeSpec, Role};
use crate::model::object::{Meta, Object, ObjectId};
use crate::model::service::Labels;

/// Default number of terminal tasks retained per slot.
const TASK_HISTORY_LIMIT: i64 = 5;

impl Manager {
    /// Sets the options for the cluster that [`bootstrap`](Self::bootstrap) creates.
    pub fn set_founding(&mut self, founding: BootstrapOptions) {
        self.founding = founding;
    }

    /// Bootstraps a new cluster with this manager. Does nothing if already bootstrapped.
    pub fn bootstrap(&mut self, now: Now, description: NodeDescription, out: &mut Vec<Output>) {
        if self.is_bootstrapped() {
            return;
        }
        out.append(&mut self.pending);
        self.founder = Some(description);
        let mut wants = Vec::new();
        self.raft.bootstrap(now.mono, &mut wants);
        self.obey(now, wants, out);
        self.step(now, Input::Tick, out);
    }

    /// Retries the bootstrap after a full disk rejected the first entry.
    pub(super) fn bootstrap_again(&mut self, now: Now, out: &mut Vec<Output>) {
        if self.begins_at().is_none_or(|at| now.mono < at) {
            return;
        }
        let mut wants = Vec::new();
        self.raft.bootstrap(now.mono, &mut wants);
        self.obey(now, wants, out);
    }

    /// When to retry the bootstrap, if one is pending.
    pub(super) fn begins_at(&self) -> Option<Time> {
        let waits = self.founder.is_some() && self.raft.members().is_empty();
        waits.then(|| self.blocked.map_or(Time(0), |blocked| blocked.until))
    }

    /// Writes the initial objects: the cluster, this node and the two default networks.
    pub(super) fn found(&mut self, now: Now) {
        if self.lead.planned.cluster().is_some() {
            return;
        }
        // Retained until commit, because a full disk may reject the write.
        let Some(description) = self.founder.clone() else { return };
        let prefix = self.founding.subnet_prefix.unwrap_or(subnets::PREFIX);
        // The user was already notified if the requested pools conflict with the node's routes.
        let first = subnets::first(&self.founding.pools, prefix, &description.routes)
            .or_else(|| subnets::first(&self.founding.pools, prefix, &[]))
            .or_else(|| subnets::first(&[], subnets::PREFIX, &[]));
        let Some(subnets::First { pools, ingress, gwbridge }) = first else { return };
        let cluster = Cluster {
            id: self.config.cluster,
            meta: Meta::default(),
            name: "default".to_owned(),
            labels: Labels::new(),
            task_history_limit: self.founding.task_history_limit.unwrap_or(TASK_HISTORY_LIMIT),
            pools,
            subnet_prefix: prefix,
            epoch: 1,
            feature_level: self.config.feature_level,
            rebalance: self.founding.rebalance,
        };
        let spec = NodeSpec {
            labels: Labels::new(),
            role: Role::Manager,
            availability: self.founding.availability,
        };
        let advertise = &self.config.advertise;
        let address = advertise.rsplit_once(':').map_or(advertise.as_str(), |(host, _)| host);
        let node = Node {
            id: self.config.node,
            meta: Meta::default(),
            spec,
            description,
            address: address.to_owned(),
            manager: Some(advertise.clone()),
        };
        let objects = [
            Object::Cluster(Box::new(cluster)),
            Object::Node(Box::new(node)),
            Object::Network(Box::new(self.network(allocator::INGRESS, ingress, true))),
            Object::Network(Box::new(self.network(GWBRIDGE, gwbridge, false))),
        ];
        self.write_own(now, objects.into_iter().map(Change::Put).collect());
    }

    /// Updates the cluster spec.
    pub(super) fn update_cluster(
        &mut self,
        now: Now,
        request: RequestId,
        version: u64,
        spec: ClusterSpec,
    ) -> Asked {
        let Some(old) = self.lead.planned.cluster() else {
            return Err(CommandError::NotFound("the cluster is not initialized yet".to_owned()));
        };
        if old.meta.version != version {
            return Err(CommandError::OutOfSequence);
        }
        let id = ObjectId::Cluster(old.id);
        let ClusterSpec { labels, task_history_limit, rebalance } = spec;
        let cluster = Cluster { labels, task_history_limit, rebalance, ..old.as_ref().clone() };
        self.put(
            now,
            request,
            Precondition::Version(id, version),
            Object::Cluster(Box::new(cluster)),
        )
    }

    fn network(&mut self, name: &str, subnet: Subnet, ingress: bool) -> Network {
        let id = NetworkId::new(self.rng.next_u128());
        Network { ingress, ..Network::new(id, name.to_owned(), subnet) }
    }

    /// Recovers from lost quorum: this manager continues alone with its whole log, in a new epoch.
    /// Other managers are notified of their removal when they make contact, and may rejoin. Workers
    /// follow a manager of the new epoch.
    pub fn force_new_cluster(&mut self, now: Now, out: &mut Vec<Output>) {
        if !self.is_bootstrapped() || self.broken {
            return;
        }
        out.append(&mut self.pending);
        if self.leads != Leads::No {
            // Entries in flight must not be reported as rejected, because the new epoch will commit
            // them.
            self.follows(self.raft.term(), None, out);
        }
        let mut wants = Vec::new();
        let epoch = self.raft.epoch() + 1;
        self.raft.force_new_cluster(now.mono, epoch, &mut wants);
        self.obey(now, wants, out);
        self.step(now, Input::Tick, out);
    }

    /// Records the new epoch in the store and demotes all other managers.
    pub(super) fn begin_epoch(&mut self, now: Now) {
        let planned = &self.lead.planned;
        let Some(cluster) = planned.cluster().filter(|it| it.epoch < self.raft.epoch()) else {
            return;
        };
        let mut cluster = cluster.as_ref().clone();
        cluster.epoch = self.raft.epoch();
        let mut changes = vec![Change::Put(Object::Cluster(Box::new(cluster)))];
        let members = self.raft.members();
        let is_sole = self.raft.is_sole_voter() && members.learners.is_empty();
        let me = self.config.node;
        let lost = planned.nodes().filter(|node| is_sole && node.id != me);
        for node in lost.filter(|node| node.spec.role == Role::Manager || node.manager.is_some()) {
            let mut node = node.as_ref().clone();
            node.spec.role = Role::Worker;
            node.manager = None;
            changes.push(Change::Put(Object::Node(Box::new(node))));
        }
        // A rejected write is retried, because the stored epoch then remains lower.
        self.write_own(now, changes);
    }
}
