//! A model of a site's cluster: its managers, their quorum and their admission. It calls the
//! production rules that end the forming. A user deploys as soon as the cluster accepts services.

use skep_base::id::NodeId;
use skep_base::time::Time;
use skep_logic::site::{self, Input};
use skep_model::cluster::REPLACE_AFTER;
use skep_model::node::NodeDescription;
use skep_model::site::Invitation;

use super::{Event, Membership, World};
use crate::trace::trace;

#[derive(Debug)]
pub(super) struct Cluster {
    managers: Vec<Manager>,
    is_forming: bool,
}

#[derive(Debug)]
struct Manager {
    node: NodeId,
    is_voter: bool,
    description: NodeDescription,
    /// The last contact with a leader, or the last time without one.
    seen_at: Time,
}

impl World {
    fn host_of(&self, node: NodeId) -> Option<usize> {
        self.hosts.iter().position(|it| it.disk.is_some_and(|disk| disk.node == node))
    }

    /// Whether a host reaches a majority of a cluster's voters.
    pub(super) fn has_leader(&self, cluster: usize, host: usize) -> bool {
        let voters = || self.clusters[cluster].managers.iter().filter(|it| it.is_voter);
        let hosts = voters().filter_map(|it| self.host_of(it.node));
        hosts.filter(|voter| self.reaches(host, *voter)).count() > voters().count() / 2
    }

    pub(super) fn found(&mut self, host: usize) {
        if self.hosts.iter().any(|it| it.disk.is_some()) {
            self.count("second founders");
        }
        trace!(self.now, "{host} founds cluster {}", self.clusters.len());
        self.clusters.push(Cluster { managers: Vec::new(), is_forming: true });
        let cluster = self.clusters.len() - 1;
        self.enter(host, cluster, true);
        self.clusters[cluster].managers[0].is_voter = true;
    }

    pub(super) fn join(&mut self, host: usize, invitation: &Invitation) {
        let (via, cluster): (usize, usize) =
            (invitation.address.parse().unwrap(), invitation.token.parse().unwrap());
        let is_reachable = self.reaches(host, via) && self.has_leader(cluster, host);
        if !(is_reachable && self.make_room(cluster)) {
            self.hosts[host].busy_until =
                self.now + self.delay(if is_reachable { 50 } else { 8_000 });
            return self.step(host, Input::Failed { problem: "busy".into(), is_transient: true });
        }
        trace!(self.now, "{host} joins cluster {cluster}");
        self.enter(host, cluster, invitation.forming.is_some());
        if self.has_faults && self.rng.one_in(10) {
            trace!(self.now, "{host} loses power before it has stored its identity");
            self.hosts[host].disk = None;
            self.power_off(host);
            let at = self.now + self.delay(30_000);
            self.queue.push(at, Event::Boot(host));
        }
    }

    fn make_room(&mut self, cluster: usize) -> bool {
        let managers = &mut self.clusters[cluster].managers;
        if managers.len() < usize::from(self.managers) {
            return true;
        }
        let dead = managers.iter().position(|it| self.now.since(it.seen_at) >= REPLACE_AFTER);
        let Some(dead) = dead else { return false };
        managers.remove(dead);
        self.count("replaced managers");
        true
    }

    fn enter(&mut self, host: usize, cluster: usize, is_provisional: bool) {
        self.last_node += 1;
        let (node, description) = (NodeId::new(self.last_node), NodeDescription::default());
        let manager = Manager { node, is_voter: false, description, seen_at: self.now };
        self.clusters[cluster].managers.push(manager);
        self.hosts[host].busy_until = self.now + self.delay(1_500);
        self.hosts[host].disk =
            Some(Membership { cluster, node, is_provisional, voters: 0, is_forming: true });
    }

    /// Lets the leader exchange its state with each manager. Some exchanges are late.
    pub(super) fn replicate(&mut self, cluster: usize) {
        let is_leader = |host: &usize| {
            let it = &self.hosts[*host];
            it.site.is_some()
                && it.disk.is_some_and(|disk| disk.cluster == cluster)
                && self.has_leader(cluster, *host)
        };
        let leader = (0..self.hosts.len()).find(is_leader);
        for index in 0..self.clusters[cluster].managers.len() {
            let host = self.host_of(self.clusters[cluster].managers[index].node);
            let Some(leader) = leader else {
                self.clusters[cluster].managers[index].seen_at = self.now;
                continue;
            };
            if let Some(host) = host.filter(|host| self.reaches(leader, *host))
                && !(self.has_faults && self.rng.one_in(2))
            {
                self.exchange(cluster, index, host);
            }
        }
        let it = &mut self.clusters[cluster];
        let voters = it.managers.iter().filter(|it| it.is_voter).map(|it| &it.description);
        if leader.is_some() && it.is_forming && site::has_formed(self.managers, voters) {
            trace!(self.now, "cluster {cluster} gets a service");
            it.is_forming = false;
            let with_services = self.clusters.iter().filter(|it| !it.is_forming).count();
            assert_eq!(with_services, 1, "invariant_two_clusters_need_2n_cards");
        }
    }

    fn exchange(&mut self, cluster: usize, index: usize, host: usize) {
        let (it, disk) = (&mut self.clusters[cluster], self.hosts[host].disk.as_mut().unwrap());
        disk.voters = it.managers.iter().filter(|it| it.is_voter).count();
        disk.is_forming = it.is_forming;
        let manager = &mut it.managers[index];
        manager.is_voter |= !manager.description.engine_version.is_empty();
        manager.description.provisional = disk.is_provisional.then_some(self.managers);
        "sim".clone_into(&mut manager.description.engine_version);
        manager.seen_at = self.now;
    }

    /// Whether one cluster has services and a quorum, no node is provisional, and no fresh machine
    /// waits while that cluster lacks a manager.
    pub(super) fn has_converged(&self) -> bool {
        let Some(index) = self.clusters.iter().position(|it| !it.is_forming) else { return false };
        let managers = &self.clusters[index].managers;
        let alive = managers.iter().filter(|it| it.is_voter && self.host_of(it.node).is_some());
        let has_spare = self.hosts.iter().any(|it| it.disk.is_none());
        self.hosts.iter().all(|it| it.disk.is_none_or(|disk| !disk.is_provisional))
            && self.has_leader(index, 0)
            && (alive.count() == usize::from(self.managers) || !has_spare)
    }

    /// Does what the manual asks of a person when members have lost their quorum for good: takes over
    /// on one, and resets those of any other cluster. Returns false if no member is in that state.
    pub(super) fn take_over(&mut self) -> bool {
        let members = || self.hosts.iter().filter_map(|it| it.disk).filter(|it| !it.is_provisional);
        if members().all(|it| self.has_leader(it.cluster, 0)) {
            return false;
        }
        let kept = members().min_by_key(|it| self.clusters[it.cluster].is_forming).unwrap().cluster;
        self.count("takeovers");
        for host in 0..self.hosts.len() {
            if self.hosts[host].disk.take_if(|disk| disk.cluster != kept).is_some() {
                self.power_off(host);
                self.boot(host);
            }
        }
        let mut managers = std::mem::take(&mut self.clusters[kept].managers);
        managers.retain(|it| self.host_of(it.node).is_some());
        managers.iter_mut().for_each(|it| it.is_voter = true);
        self.clusters[kept].managers = managers;
        true
    }
}
