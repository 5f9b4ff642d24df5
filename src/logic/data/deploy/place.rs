//! Finds the node of each group, or refuses the deploy if no node has all of its data.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::name::Name;
use skep_model::problem::Problem;
use skep_model::task::Task;

use super::Planner;
use super::find::Found;
use super::service::Planned;
use crate::data::Group;
use crate::data::locate::{followed_claim, own_claim};
use crate::data::standby::plan::will_fail_over;

/// Services of the file that run on one node.
pub(super) struct Placement<'a> {
    pub members: Vec<&'a Planned<'a>>,
    pub found: Vec<Found<'a>>,
    /// Empty if the scheduler is free to choose.
    pub nodes: Vec<NodeId>,
    /// The plan has chosen the node, because no data decides.
    pub is_chosen: bool,
    /// It has chosen that node only to keep the project together.
    pub follows: bool,
}

impl Placement<'_> {
    pub(super) fn admits(&self, node: NodeId) -> bool {
        self.members.iter().all(|service| service.admits(node))
    }
}

impl Planner<'_> {
    /// Every service is in exactly one placement.
    pub(super) fn place_groups(&self) -> Vec<Placement<'_>> {
        let (mut rest, mut all) = (Vec::from_iter(&self.services), Vec::new());
        while !rest.is_empty() {
            let mut members = vec![rest.remove(0)];
            let services = &mut rest.iter().map(|it| &*it.new.service);
            let names = [members[0].shared_names(), members[0].data()].concat();
            let group = Group::among(self.catalog, services, &names, None);
            members.extend(rest.extract_if(.., |planned| {
                group.services().any(|member| member.id == planned.new.service.id)
            }));
            self.record_group(&members);
            let size = if self.is_separated(&members) { 1 } else { members.len() };
            all.extend(members.chunks(size).map(|members| self.follow_data(members)));
        }
        self.choose_nodes(&mut all);
        all
    }

    fn record_group(&self, members: &[&Planned<'_>]) {
        let mut group = BTreeSet::new();
        let mut constraints = BTreeSet::new();
        for member in members.iter().filter(|_| members.len() > 1) {
            group.extend(member.shared_names());
            constraints.extend(&member.new.task.spec.placement.constraints);
        }
        for service in members {
            let data = &mut service.result.borrow_mut().data;
            data.binds.clone_from(&service.binds);
            data.group = group.iter().cloned().collect();
            data.constraints = constraints.iter().copied().cloned().collect();
        }
    }

    /// Whether constraints or claims keep the members apart, which is then reported.
    fn is_separated(&self, members: &[&Planned<'_>]) -> bool {
        let is_claimed_apart = |name: DataName| {
            let existing = members.iter().flat_map(|it| &it.old);
            let claims = existing.filter_map(|old| own_claim(self.catalog, &name, &old.task));
            BTreeSet::from_iter(claims.map(|claim| claim.node)).len() > 1
        };
        let has_node = self.nodes().any(|node| members.iter().all(|it| it.admits(node)));
        if members.len() == 1
            || (has_node && !members.iter().flat_map(|it| it.data()).any(is_claimed_apart))
        {
            return false;
        }
        match members
            .iter()
            .find(|it| it.eligible.is_empty() && it.new.task.spec.sharing().is_used())
        {
            Some(stuck) => stuck.refuse(
                "no node suits all services that share its namespaces: change their constraints"
                    .into(),
            ),
            None => members[0].warn(
                Problem::new(format!(
                    "{} share volumes or binds, but no node suits them all; each node has its own \
                     copy",
                    Vec::from_iter(members.iter().map(|it| it.new.name())).join(", ")
                ))
                .about_all(members.iter().map(|member| member.new.name())),
            ),
        }
        true
    }

    /// Finds the nodes that have all existing data of the members.
    fn follow_data<'a>(&self, members: &[&'a Planned<'a>]) -> Placement<'a> {
        let found = members
            .iter()
            .flat_map(|member| member.data().into_iter().map(|name| self.find(member, name)));
        let mut placement = Placement {
            members: members.to_vec(),
            found: found.collect(),
            nodes: Vec::new(),
            is_chosen: false,
            follows: false,
        };
        let mut located = Vec::from_iter(&placement.found);
        located.retain(|it| !it.nodes.is_empty() && !self.can_deliver(it));
        located.sort_by_key(|it| it.nodes.len());
        let mut common = located.first().map(|it| it.nodes.clone()).unwrap_or_default();
        for found @ Found { service, name, nodes, .. } in &located {
            // The tasks wait until the user has brought the data of a removed node back.
            let waits = self.catalog.store.node(nodes[0]).is_none()
                && followed_claim(self.catalog, name, &service.new.task).is_some();
            let (first, is_admitted) =
                (common[0], |node: &NodeId| waits || placement.admits(*node));
            common.retain(|node| nodes.contains(node) && is_admitted(node));
            if common.is_empty() {
                match nodes.iter().find(|node| is_admitted(node)) {
                    Some(node) => service.refuse(self.split([(located[0], first), (found, *node)])),
                    None => self.refuse_excluded(found, &placement),
                }
                break;
            }
        }
        if let Some((owner, node)) = self.outside_owner(members) {
            let subject = Problem::new(format!(
                "service {owner}, whose network it joins, is on {}",
                self.catalog.node_name(node)
            ))
            .about(owner);
            match located.iter().find(|it| !it.nodes.contains(&node)) {
                _ if !placement.admits(node) => {
                    members[0].refuse(subject.suffixed(": change the constraints of one of them"));
                }
                Some(Found { service, name, nodes, .. }) => {
                    let host = self.catalog.node_name(nodes[0]);
                    let problem = subject
                        .suffixed(&format!(", but {} is on {host}", name.describe()))
                        .about(name);
                    let lead = format!(
                        "deploy {owner} with 'deploy: {{placement: {{constraints: \
                         [node.hostname=={host}]}}}}', or "
                    );
                    let relocation = self.catalog.relocation(name, nodes[0], Some(node));
                    service.refuse(relocation.mention(problem, &lead));
                }
                None if placement.found.is_empty() => {}
                None => common = vec![node],
            }
        }
        // The scheduler chooses among the copies of volumes, but does not see the content of binds.
        common.truncate(if placement.found.iter().any(|it| it.name.is_bind()) {
            1
        } else {
            usize::MAX
        });
        placement.nodes = common;
        placement
    }

    /// The service outside the deploy whose network a member joins, and the node that runs it.
    fn outside_owner<'a>(&self, members: &[&'a Planned<'a>]) -> Option<(&'a str, NodeId)> {
        let joined = members.iter().filter_map(|it| it.new.task.spec.sharing().network.joined());
        let name = joined
            .map(Name::as_str)
            .find(|name| self.services.iter().all(|it| it.new.name() != *name))?;
        let tasks = self.catalog.store.tasks_of_service(self.catalog.service(name)?.id);
        let mut nodes = tasks.filter(|it| it.is_active()).filter_map(|it| it.node);
        Some((name, nodes.find(|it| !self.catalog.is_gone(*it))?))
    }

    /// The refusal for data on two nodes. It names the data that is easier to move.
    fn split(&self, mut pair: [(&Found<'_>, NodeId); 2]) -> Problem {
        pair.sort_by_key(|(it, node)| {
            (
                !self.catalog.is_gone(*node),
                it.name.is_bind() && !it.is_in_use,
                it.name.is_bind(),
                it.is_in_use,
            )
        });
        let [(moved, from), (other, to)] = pair;
        let is_pinned = moved.service.old.as_ref().and_then(super::pins::of).is_some();
        let problem = Problem::new(format!(
            "{} is on {} and {} on {}, but they must be on one node",
            moved.name.describe(),
            self.catalog.node_name(from),
            other.name.describe(),
            self.catalog.node_name(to)
        ))
        .about(&moved.name)
        .about(&other.name);
        let lead = if is_pinned {
            "first deploy the previous file once to remove its pins, then "
        } else {
            "first "
        };
        let relocation = self.catalog.relocation(&moved.name, from, Some(to));
        if !moved.service.kind().is_standalone() || moved.name.is_bind() {
            return relocation.prescribe(problem, lead);
        }
        let export = format!("skep volume export {0} -o {0}.tar", moved.name);
        relocation
            .mention(problem, lead)
            .mention(". To back the volume up where it is, run", export)
            .mention(";", "skep volume import")
            .advise(" restores it")
    }

    /// Refuses data on a node that the constraints of a member exclude.
    fn refuse_excluded(&self, found: &Found<'_>, placement: &Placement<'_>) {
        let (catalog, name, from) = (self.catalog, &found.name, found.nodes[0]);
        let mut members = [found.service].into_iter().chain(placement.members.iter().copied());
        let member = members.find(|it| !it.admits(from)).unwrap_or(found.service);
        let state = match catalog.store.node(from) {
            None => "was removed".to_owned(),
            Some(_) => format!("the constraints of {} exclude", member.new.name()),
        };
        let mut old = placement.members.iter().flat_map(|it| &it.old);
        let is_constrained = old.any(|it| !it.task.spec.placement.constraints.is_empty());
        let first = if is_constrained && !catalog.is_gone(from) {
            "deploy without the constraints, "
        } else {
            ""
        };
        let to = self.nodes().find(|it| placement.admits(*it));
        let host = catalog.node_name(from);
        let cause = Problem::new(format!("{} is on {host}, which {state}", name.describe()))
            .about(name)
            .about(member.new.name());
        let problem = catalog
            .relocation(name, from, to)
            .mention(cause, first)
            .advise(", and deploy again. To start empty, ");
        let release = format!("skep volume release {}", name.argument());
        member.refuse(match (catalog.record(name).is_claimed_on(from), name.is_bind()) {
            (true, false) => problem.mention("scale its services to zero and run", release),
            (true, true) => problem
                .mention("create the path there, scale its services to zero and run", release),
            (false, true) => problem.advise("create the path there"),
            (false, false) => {
                problem.mention("run", format!("skep volume rm --node {host} {name}"))
            }
        });
    }

    /// Checks that a node can run these groups. The stack's tasks may all be replaced.
    pub(super) fn check_node(
        &self,
        node: NodeId,
        groups: &mut dyn Iterator<Item = &Placement<'_>>,
    ) -> Result<(), Problem> {
        let members = Vec::from_iter(groups.flat_map(|it| &it.members).map(|it| it.member()));
        let is_ours = |task: &Task| {
            let mut old = self.services.iter().flat_map(|it| &it.old).chain(&self.orphans);
            old.any(|it| it.service.id == task.service)
        };
        self.catalog.can_host(node, &Vec::from_iter(&members), &is_ours)
    }

    /// The warning for a service whose data is on a node that is down or removed.
    fn explain_wait(&self, name: &DataName, node: NodeId) -> Problem {
        let catalog = self.catalog;
        let state = if catalog.is_down(node) { "is down" } else { "was removed" };
        let problem = Problem::new(format!(
            "{} is on {}, which {state}, so the service will wait",
            name.describe(),
            catalog.node_name(node)
        ))
        .about(name);
        let mut standbys = catalog.standbys().iter().filter(|it| it.can_replace(name));
        match standbys.find(|standby| will_fail_over(catalog, standby)) {
            Some(standby) => {
                let host = catalog.node_name(standby.node);
                problem.suffixed(&format!(" for the automatic failover to {host}"))
            }
            None => catalog
                .relocation(name, node, None)
                .prescribe(problem.separated_by(". "), "If that node does not return, "),
        }
    }

    /// Records the preferred node of the members, says where they run, and warns if they cannot start there.
    pub(super) fn report_placement(&self, placement: &Placement<'_>) {
        let (catalog, nodes) = (self.catalog, &placement.nodes);
        if let [node] = nodes[..] {
            for Found { service, name, .. } in placement.found.iter().filter(|it| it.is_in_use) {
                let wait = catalog.is_gone(node).then(|| self.explain_wait(name, node));
                if let Some(problem) = wait.or_else(|| catalog.problem(name, node)) {
                    service.warn(problem);
                }
            }
            let unfit = self.check_node(node, &mut [placement].into_iter()).err();
            if let Some(problem) = unfit.filter(|_| !catalog.is_gone(node)) {
                placement.members[0].warn(problem);
            }
        }
        let is_free = nodes.is_empty() || placement.is_chosen;
        let allowed = |node: &NodeId| placement.admits(*node) && (is_free || nodes.contains(node));
        let chosen = if placement.is_chosen { nodes.first() } else { None };
        for service in &placement.members {
            let mut result = service.result.borrow_mut();
            let old = service.old.as_ref().map(|old| &old.spec().deployment.data);
            let preferred = chosen.copied().or_else(|| old?.preferred_node);
            result.data.preferred_node = preferred.map(|node| node.to_string()).unwrap_or_default();
            result.data.moves =
                if placement.follows { Some(0) } else { old.and_then(|it| it.moves) };

            result.allowed_nodes = self.nodes().filter(allowed).map(|it| it.to_string()).collect();
            let is_new = placement
                .found
                .iter()
                .any(|it| !it.is_in_use && std::ptr::eq(it.service, *service))
                || (service.old.is_none() && service.data().is_empty());
            let is_news = is_new && service.eligible.len() > 1 && !placement.follows;
            let note = if is_news { self.note(service, nodes) } else { None };
            result.note = note.unwrap_or_default();
        }
    }

    /// Says which data a service keeps, and where.
    fn note(&self, service: &Planned<'_>, nodes: &[NodeId]) -> Option<Problem> {
        let (sources, mut data) = (service.new.sources(), service.data());
        let mut image_paths = Vec::new();
        for source in sources.iter().filter(|source| source.mount.keeps_image_path()) {
            if data.extract_if(.., |name| *name == source.name).count() > 0 {
                image_paths.push(format!("the image's {}", source.target));
            }
        }
        // The CLI shortens the name to its key in the file, which may be any word.
        let prefix = if service.kind().is_compose() { "volume " } else { "" };
        let volumes = data.iter().filter(|name| !name.is_bind());
        let binds = data.iter().filter(|name| name.is_bind());
        let mut items = Vec::from_iter(volumes.map(|name| format!("{prefix}{name}")));
        items.extend(image_paths);
        items.extend(binds.map(DataName::to_string));
        let hosts =
            Vec::from_iter(nodes.iter().map(|node| self.catalog.node_name(*node))).join(" or ");
        let text = match (items.join(", "), nodes) {
            _ if service.context.is_skipped || service.kind().is_one_off() => return None,
            (data, [_, ..]) if data.is_empty() && service.old.is_none() => {
                format!("starts on {hosts}")
            }
            (data, _) if data.is_empty() => return None,
            (data, []) => format!("keeps {data} on the node where it first starts"),
            (data, _) => format!("keeps {data} on {hosts}"),
        };
        let name = service.new.name();
        Some(
            Problem::new(format!("Service {name} {text}"))
                .about(name)
                .about_all(data)
                .single_line(),
        )
    }
}
