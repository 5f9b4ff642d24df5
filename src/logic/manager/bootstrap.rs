//! Bootstraps a cluster, and forces a new one after quorum is permanently lost.

use skep_base::id::NetworkId;
use skep_base::time::{Now, Time};
use skep_model::cluster::{BootstrapOptions, Cluster, ClusterSpec};
use skep_model::entry::Change;
use skep_model::network::{GWBRIDGE, Network, Subnet};
use skep_model::node::{Node, NodeDescription, NodeSpec, Role};
use skep_model::object::{Meta, Object};
use skep_model::service::Labels;

use super::command::{CommandOutcome, Request};
use super::io::{Input, Output};
use super::{Leadership, Manager};
use crate::allocator::{self, subnets};
use crate::command::CommandError;
use crate::txn::Txn;

/// Default number of terminal tasks retained per slot.
const TASK_HISTORY_LIMIT: i64 = 5;

impl Manager {
    /// Sets the options for the cluster that [`bootstrap`](Self::bootstrap) creates.
    pub(crate) fn set_bootstrap_options(&mut self, options: BootstrapOptions) {
        self.bootstrap_options = options;
    }

    /// Bootstraps a new cluster with this manager. Does nothing if already bootstrapped.
    pub fn bootstrap(&mut self, now: Now, description: NodeDescription, out: &mut Vec<Output>) {
        if self.is_bootstrapped() {
            return;
        }
        out.append(&mut self.pending);
        self.bootstrap_description = Some(description);
        let mut raft_outputs = Vec::new();
        self.raft.bootstrap(now.mono, &mut raft_outputs);
        self.handle_raft_outputs(now, raft_outputs, out);
        self.step(now, Input::Tick, out);
    }

    /// Retries the bootstrap after a full disk rejected the first entry.
    pub(super) fn retry_bootstrap(&mut self, now: Now, out: &mut Vec<Output>) {
        if self.bootstrap_retry_at().is_none_or(|at| now.mono < at) {
            return;
        }
        let mut raft_outputs = Vec::new();
        self.raft.bootstrap(now.mono, &mut raft_outputs);
        self.handle_raft_outputs(now, raft_outputs, out);
    }

    /// When to retry the bootstrap, if one is pending.
    pub(super) fn bootstrap_retry_at(&self) -> Option<Time> {
        let is_pending = self.bootstrap_description.is_some() && self.raft.members().is_empty();
        is_pending.then(|| self.disk_backoff.map_or(Time(0), |blocked| blocked.until))
    }

    /// Writes the initial objects: the cluster, this node and the two default networks.
    pub(super) fn write_initial_objects(&mut self, now: Now) {
        if self.leader.planned.cluster().is_some() {
            return;
        }
        // Retained until commit, because a full disk may reject the write.
        let Some(description) = self.bootstrap_description.clone() else { return };
        let prefix = self.bootstrap_options.subnet_prefix.unwrap_or(subnets::PREFIX);
        // The user was already notified if the requested pools conflict with the node's routes.
        let first =
            subnets::initial_subnets(&self.bootstrap_options.pools, prefix, &description.routes)
                .or_else(|| subnets::initial_subnets(&self.bootstrap_options.pools, prefix, &[]))
                .or_else(|| subnets::initial_subnets(&[], subnets::PREFIX, &[]));
        let Some(subnets::InitialSubnets { pools, ingress, gwbridge }) = first else { return };
        let cluster = Cluster {
            id: self.config.cluster,
            meta: Meta::default(),
            name: "default".to_owned(),
            labels: Labels::new(),
            task_history_limit: self
                .bootstrap_options
                .task_history_limit
                .unwrap_or(TASK_HISTORY_LIMIT),
            pools,
            subnet_prefix: prefix,
            epoch: 1,
            feature_level: self.config.feature_level,
            rebalance: self.bootstrap_options.rebalance,
            floating_ip: None,
            // The description has this from the disk, so it outlasts a crash during `init`.
            managers: description.provisional.unwrap_or(0),
            is_forming: description.provisional.is_some(),
            as_written: Default::default(),
        };
        let spec = NodeSpec {
            labels: Labels::new(),
            role: Role::Manager,
            availability: self.bootstrap_options.availability,
            name: String::new(),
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
            successor: None,
        };
        let objects = [
            Object::Cluster(Box::new(cluster)),
            Object::Node(Box::new(node)),
            Object::Network(Box::new(self.new_network(allocator::INGRESS, ingress, true))),
            Object::Network(Box::new(self.new_network(GWBRIDGE, gwbridge, false))),
        ];
        self.write_internal(now, objects.into_iter().map(Change::Put).collect());
    }

    /// Updates the cluster spec.
    pub(super) fn update_cluster(
        &mut self,
        request: Request,
        version: u64,
        spec: ClusterSpec,
    ) -> CommandOutcome {
        let Some(old) = self.leader.planned.cluster() else {
            return Err(CommandError::NotFound("the cluster is not initialized yet".into()));
        };
        if old.meta.version != version {
            return Err(CommandError::OutOfSequence);
        }
        let ClusterSpec {
            labels,
            task_history_limit,
            rebalance,
            as_written,
            floating_ip,
            managers,
        } = spec;
        let cluster = Cluster {
            labels,
            task_history_limit,
            rebalance,
            as_written,
            floating_ip,
            managers,
            ..old.as_ref().clone()
        };
        self.submit(request, Txn::update(Object::Cluster(Box::new(cluster)), version))
    }

    fn new_network(&mut self, name: &str, subnet: Subnet, ingress: bool) -> Network {
        let id = NetworkId::new(self.rng.next_u128());
        Network { ingress, ..Network::new(id, name.to_owned(), subnet) }
    }

    /// Recovers from lost quorum: this manager continues alone with its whole log, in a new epoch.
    /// Other managers are notified of their removal when they make contact, and may rejoin. Workers
    /// follow a manager of the new epoch.
    pub(crate) fn force_new_cluster(&mut self, now: Now, out: &mut Vec<Output>) {
        if !self.is_bootstrapped() || self.halted {
            return;
        }
        out.append(&mut self.pending);
        if self.leadership != Leadership::Follower {
            // Entries in flight must not be reported as rejected, because the new epoch will commit
            // them.
            self.become_follower(self.raft.term(), None, out);
        }
        let mut raft_outputs = Vec::new();
        let epoch = self.raft.epoch() + 1;
        self.may_be_replaced = false;
        self.raft.force_new_cluster(now.mono, epoch, &mut raft_outputs);
        self.handle_raft_outputs(now, raft_outputs, out);
        self.step(now, Input::Tick, out);
    }

    /// Records the new epoch in the store and demotes all other managers. This node is the manager,
    /// even if its demotion had begun before the quorum was lost.
    pub(super) fn record_new_epoch(&mut self, now: Now) {
        let planned = &self.leader.planned;
        let Some(cluster) = planned.cluster().filter(|it| it.epoch < self.raft.epoch()) else {
            return;
        };
        let mut cluster = cluster.as_ref().clone();
        cluster.epoch = self.raft.epoch();
        let mut changes = vec![Change::Put(Object::Cluster(Box::new(cluster)))];
        let members = self.raft.members();
        let is_sole = self.raft.is_sole_voter() && members.learners.is_empty();
        let me = self.config.node;
        for old in planned.nodes().filter(|_| is_sole) {
            let (role, manager) = if old.id == me {
                (Role::Manager, old.manager.clone())
            } else {
                (Role::Worker, None)
            };
            if old.spec.role != role || old.manager != manager {
                let mut node = old.as_ref().clone();
                (node.spec.role, node.manager) = (role, manager);
                changes.push(Change::Put(Object::Node(Box::new(node))));
            }
        }
        // A rejected write is retried, because the stored epoch then remains lower.
        self.write_internal(now, changes);
    }
}
