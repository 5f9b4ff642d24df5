//! Finds the node that has all data of the services which must run together, or refuses the deploy.

use super::Input;
use super::locate::{Basis, Location, Locator, files_node, own_claim};
use super::pins;
use super::sources::{
    constraints, image_volumes, is_relative, mounts_path, namespaces, pinning_volumes,
};
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::ServicePlan;
use crate::compose::diagnostic::Diagnostics;
use crate::model::engine::volume::BindClaim;
use crate::model::local_data::DataLabels;
use crate::model::volume::{describe, is_bind};
use crate::model::volume_copy::LEVEL;

/// Services that run on one node.
pub(super) struct Group<'a> {
    /// Each with its index in the stack.
    pub members: Vec<(usize, &'a ServicePlan)>,
    pub locations: Vec<Location<'a>>,
    /// The nodes that have all the data. Empty if there is none yet.
    pub nodes: Vec<&'a str>,
}

impl<'a> Group<'a> {
    /// One group, or one for each member if constraints or claims keep the members apart.
    pub(super) fn resolve(
        indexes: &[usize],
        all: &'a [ServicePlan],
        labels: &[DataLabels],
        input: Input<'a>,
        diagnostics: &mut Diagnostics,
    ) -> Vec<Self> {
        let cluster = input.cluster;
        let members: Vec<_> = indexes.iter().map(|index| (*index, &all[*index])).collect();
        let mut group = Self { members, locations: Vec::new(), nodes: Vec::new() };
        if let [(index, first), _, ..] = group.members[..]
            && group.is_separated(&labels[index].group, cluster)
        {
            let names: Vec<_> = group.members.iter().map(|(_, it)| it.name()).collect();
            let message = format!(
                "{} share volumes or binds, but no node suits them all; each node has its own copy",
                names.join(", ")
            );
            let is_stuck = |it: &&ServicePlan| {
                it.eligible_nodes.is_empty() && namespaces(&it.desired.spec).next().is_some()
            };
            match group.members.iter().map(|it| it.1).find(is_stuck) {
                Some(stuck) => stuck.desired.origin.error(
                    diagnostics,
                    "no node suits all services that share its namespaces: change their constraints",
                ),
                None => first.desired.origin.warning(diagnostics, message),
            }
            let alone = |index: &usize| Self::resolve(&[*index], all, labels, input, diagnostics);
            return indexes.iter().flat_map(alone).collect();
        }
        for (index, service) in group.members.iter().copied() {
            let (locator, binds) = (Locator { service, all, input }, &labels[index].binds);
            let mut volumes = pinning_volumes(service, binds);
            volumes.extend(image_volumes(&service.desired.spec, cluster).map(|it| it.name.clone()));
            group.locations.extend(volumes.iter().map(|name| locator.volume(name)));
            group.locations.extend(binds.iter().map(|path| locator.bind(path)));
        }
        match group.common_nodes(cluster) {
            Ok(nodes) => group.nodes = nodes,
            Err((service, message)) => {
                service.desired.origin.error(diagnostics, message);
                return vec![group];
            }
        }
        for location in &group.locations {
            let warnings = doubts(location, group.nodes.first().copied(), cluster);
            warnings
                .into_iter()
                .for_each(|it| location.service.desired.origin.warning(diagnostics, it));
        }
        vec![group]
    }

    pub(super) fn admits(&self, node: &str) -> bool {
        self.members.iter().all(|(_, service)| service.admits(node))
    }

    fn is_separated(&self, data: &[String], cluster: &Cluster) -> bool {
        let is_claimed_apart = |name: &String| {
            let existing = self.members.iter().filter(|(_, it)| it.current.is_some());
            let mut nodes = existing.filter_map(|(_, it)| own_claim(it, name, cluster));
            nodes.next().is_some_and(|first| nodes.any(|node| node != first))
        };
        !cluster.nodes.iter().any(|node| self.admits(&node.id)) || data.iter().any(is_claimed_apart)
    }

    /// The error is a refusal, and the service at which to report it.
    fn common_nodes(&self, cluster: &Cluster) -> Result<Vec<&'a str>, (&'a ServicePlan, String)> {
        let mut common: Option<(Vec<&str>, &Location<'_>)> = None;
        let mut located: Vec<_> = self.locations.iter().filter(|it| !it.nodes.is_empty()).collect();
        located.sort_by_key(|it| it.nodes.len());
        for location in &located {
            let (service, first) = (location.service, location.nodes[0]);
            if let Some(message) = other_directory(service, &location.name, first, cluster) {
                return Err((service, message));
            }
            // The tasks wait until the user has brought the volume back or released it.
            let is_lost = cluster.node(first).is_none() && !is_bind(&location.name);
            let mut nodes = location.nodes.clone();
            nodes.retain(|node| is_lost || self.admits(node));
            let mut members = [service].into_iter().chain(self.members.iter().map(|it| it.1));
            if let Some(member) = members.find(|it| nodes.is_empty() && !it.admits(first)) {
                return Err((member, self.excluded(location, member, cluster)));
            }
            let (so_far, earlier) = common.get_or_insert((nodes.clone(), location));
            let node = so_far[0];
            so_far.retain(|node| nodes.contains(node));
            if so_far.is_empty() {
                return Err((service, split([(earlier, node), (location, nodes[0])], cluster)));
            }
        }
        let mut nodes = common.map(|(nodes, _)| nodes).unwrap_or_default();
        // The scheduler chooses among the copies of volumes, but does not see the content of binds.
        if located.iter().any(|it| is_bind(&it.name)) {
            nodes.truncate(1);
        }
        Ok(nodes)
    }

    /// The refusal for data on a node that the constraints of `member` exclude.
    fn excluded(&self, location: &Location<'_>, member: &ServicePlan, cluster: &Cluster) -> String {
        let (name, node) = (&location.name, location.nodes[0]);
        let target = cluster.nodes.iter().find(|it| self.admits(&it.id));
        let (from, to) =
            (cluster.node_name(node), target.map_or("NODE", |it| &it.description.hostname));
        let claim = cluster.copies(name).find(|copy| copy.node_id == node);
        if let Some(copy) = claim.filter(|_| is_bind(name) && cluster.node(node).is_none()) {
            let to = cluster.successor(copy).map_or("NODE", |it| &it.description.hostname);
            return format!(
                "{} is on {from}: name the node that has the files now, with 'skep volume release \
                 --to {to} {name}'. If it has a standby, run 'skep volume promote {name}' instead",
                describe(name)
            );
        }
        let problem = match cluster.node(node) {
            None => "was removed".to_owned(),
            Some(_) => format!("the constraints of {} exclude", member.name()),
        };
        let remedy = if is_bind(name) {
            move_bind(name, to, cluster)
        } else {
            let current = self.members.iter().filter_map(|(_, it)| it.current.as_ref());
            let is_constrained = current.clone().any(|it| !constraints(&it.spec).is_empty());
            let first = match is_constrained || current.count() < self.members.len() {
                true => "deploy without the constraints, ",
                false => "",
            };
            let empty = match location.basis {
                Basis::Content => format!("run 'skep volume rm --node {from} {name}'"),
                _ => format!("scale its services to zero and run 'skep volume release {name}'"),
            };
            format!(
                "{first}run 'skep volume move {name} {to}', and deploy again. To start empty, {empty}"
            )
        };
        format!("{} is on {from}, which {problem}: {remedy}", describe(name))
    }

    /// The requests that drop stale claims and set new ones.
    pub(super) fn claims(&self, cluster: &Cluster) -> Vec<BindClaim> {
        let mut claims = Vec::new();
        let binds =
            self.locations.iter().filter(|it| is_bind(&it.name) && it.basis != Basis::OwnClaim);
        for Location { service, name: path, nodes, basis } in binds {
            let node = self.nodes.first().copied().filter(|_| !nodes.is_empty());
            let claim = |service: &str, node: &str| BindClaim {
                path: path.clone(),
                service: service.to_owned(),
                node_id: node.to_owned(),
            };
            for copy in cluster.copies(path) {
                let is_empty =
                    cluster.status(path, &copy.node_id).is_some_and(|it| !it.has_content);
                let is_stale = |other: &&String| match *other == service.name() {
                    true => node != Some(&copy.node_id),
                    false => is_empty && cluster.service(other).is_none(),
                };
                claims.extend(copy.claimed_by.iter().filter(is_stale).map(|it| claim(it, "")));
            }
            // A new claim would let the node create the path although it has lost the data.
            let has_content = |node| cluster.status(path, node).is_some_and(|it| it.has_content);
            let node = node.filter(|node| *basis != Basis::OtherClaim || has_content(node));
            claims.extend(node.map(|node| claim(service.name(), node)));
        }
        claims
    }
}

/// Refuses a new relative path on this node for a service that has its files on another one, as when
/// a stack is deployed from a copy of its files on another manager. The path is located on `found`.
pub(super) fn other_directory(
    service: &ServicePlan,
    path: &str,
    found: &str,
    cluster: &Cluster,
) -> Option<String> {
    let is_new = !mounts_path(&service.current.as_ref()?.spec, path);
    let node = files_node(service, cluster).filter(|node| *node != found)?;
    let (name, node) = (service.name(), cluster.node_name(node));
    (is_new && is_relative(service, path) && found == cluster.local_node).then(|| {
        format!(
            "the service has its files on {node}, but {path} is on this node: deploy on {node}, or \
             copy the files here and run 'skep service rm {name}' first"
        )
    })
}

/// The refusal for data on two nodes. It advises to move a volume if one of the two is a volume.
fn split(mut pair: [(&Location<'_>, &str); 2], cluster: &Cluster) -> String {
    pair.sort_by_key(|(location, node)| {
        (cluster.node(node).is_some(), is_bind(&location.name), location.basis != Basis::Content)
    });
    let is_lost = cluster.node(pair[0].1).is_none();
    let is_manager = cluster.node(pair[0].1).is_some_and(|it| it.spec.role != "worker");
    let [(moved, from), (other, to)] = pair.map(|(it, node)| (it, cluster.node_name(node)));
    let mut remedy = match is_bind(&moved.name) {
        true => move_bind(&moved.name, &to, cluster),
        false if is_lost => format!(
            "import a backup on {to} and run 'skep volume release --to {to} {}'",
            moved.name
        ),
        false => format!("run 'skep volume move {} {to}' first", moved.name),
    };
    if is_bind(&other.name) && !is_bind(&moved.name) && is_manager && other.basis == Basis::Content
    {
        remedy.push_str(&format!(", or deploy on {from}"));
    }
    if moved.service.current.as_ref().and_then(pins::previous).is_some() {
        remedy.push_str(". Before that, deploy the previous file once to remove its pins");
    }
    let (moved, other) = (describe(&moved.name), describe(&other.name));
    format!("{moved} is on {from} and {other} on {to}, but they must be on one node: {remedy}")
}

fn move_bind(path: &str, to: &str, cluster: &Cluster) -> String {
    let users = cluster.services.iter().filter(|it| mounts_path(&it.spec, path));
    let users: Vec<_> = users.map(|it| it.spec.name.as_str()).collect();
    let is_claimed = cluster.copies(path).next().is_some();
    let release = format!("run 'skep volume release --to {to} {path}'");
    match users.as_slice() {
        [] if is_claimed => format!("copy the files to {to}, and {release}"),
        _ if is_claimed => {
            format!("scale {} to zero, copy the files to {to}, and {release}", users.join(" and "))
        }
        [] => format!("copy the files to {to}, or create the path there to start empty"),
        _ => format!(
            "run 'skep service rm {}', copy the files to {to}, and deploy again",
            users.join(" ")
        ),
    }
}

/// Warnings about a location, given the node that was chosen for the group.
fn doubts(location: &Location<'_>, chosen: Option<&str>, cluster: &Cluster) -> Vec<String> {
    let Location { service, name, nodes, basis } = location;
    let (subject, mut warnings) = (describe(name), Vec::new());
    if let Some(node) = chosen.filter(|_| !nodes.is_empty()) {
        let host = cluster.node_name(node);
        match cluster.node(node) {
            None => warnings.push(format!(
                "{subject} is on {host}, so the service will wait: see 'skep help storage'"
            )),
            Some(it) if it.spec.availability != "active" => {
                warnings.push(format!("{subject} is on {host}, which accepts no new tasks"));
            }
            Some(_) => {}
        }
    }
    let own = cluster.copies(name).find(|copy| Some(copy.node_id.as_str()) == chosen);
    warnings.extend(own.map(|copy| copy.problem.clone()).filter(|it| !it.is_empty()));
    let is_pinned = *basis == Basis::Service && cluster.feature_level < LEVEL;
    if !is_bind(name) || is_pinned {
        return warnings;
    }
    let (mut content, mut unknown) = (cluster.nodes_with_content(name), Vec::new());
    content.retain(|node| service.admits(node));
    if let Some(node) = chosen.filter(|node| content.iter().any(|other| other != node)) {
        let (all, host) = (cluster.node_names(&content, ", "), cluster.node_name(node));
        warnings.push(format!(
            "{name} has content on {all}, and the service uses the path on {host}: to change that, \
             scale it to zero and run 'skep volume release --to NODE {name}'"
        ));
    }
    if matches!(basis, Basis::OwnClaim | Basis::Service) {
        return warnings;
    }
    unknown.extend(service.eligible_nodes.iter().map(String::as_str));
    unknown.retain(|node| cluster.status(name, node).is_none());
    if !unknown.is_empty() {
        let unknown = cluster.node_names(&unknown, ", ");
        warnings.push(format!(
            "cannot ask {unknown} for data in {name}: check below that the service uses the right node"
        ));
    }
    if is_relative(service, name) && !service.admits(&cluster.local_node) {
        warnings.push(format!(
            "the constraints exclude this node, so the service mounts {name} of another node"
        ));
    }
    warnings
}
