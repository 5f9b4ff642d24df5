//! Answers questions about all the data of a Compose project. The project commands and the cluster
//! check ask them.
//!
//! A project is not one [`Group`]: its data may be on several nodes, and a service that is tied to its
//! node must not keep the others there. [`standby`] protects its groups, and [`relocation`] checks
//! their move. [`interrupted`] reports the commands that have not ended, and [`updates`] the rollouts.

mod interrupted;
mod relocation;
mod standby;
mod updates;

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::engine::project::{
    LeftOut, ProjectFolder, ProjectGroup, ProjectNotice, ProjectState,
};
use skep_model::host_path::may_hold_data;
use skep_model::kind::ServiceKind;
use skep_model::label;
use skep_model::local_data::parse_volume_name;
use skep_model::problem::{Problem, argument};
use skep_model::project_record::{Folder, ProjectRecord};
use skep_model::revision::Revisions;
use skep_model::service::Service;
use skep_model::volume::Claim;

pub use self::updates::rollout_status;
use super::data::local_data;
use super::data::locate::followed_claim;
use super::data::{Catalog, Group, all_slots, image_volumes, mounted_names, sample_task};
use crate::scheduler::constraint::satisfies_constraints;

#[derive(Debug)]
pub struct Project<'a> {
    catalog: &'a Catalog<'a>,
    name: &'a str,
    record: ProjectRecord,
    /// Without one-off tasks.
    services: Vec<&'a Service>,
    parts: Vec<Part<'a>>,
    has_pending_claims: bool,
}

/// A group with data of the project.
#[derive(Debug)]
struct Part<'a> {
    node: NodeId,
    group: Group<'a>,
    /// What the project itself mounts.
    own: Vec<DataName>,
}

impl<'a> Project<'a> {
    /// `listed` names the services of the file, whose data counts also while they are removed. Without
    /// a file, that is so for all recorded services of a project that is down.
    #[must_use]
    pub fn new(catalog: &'a Catalog<'a>, name: &'a str, listed: &[&str]) -> Self {
        let record = catalog.projects().get(name).cloned().unwrap_or_default();
        let services = catalog.store.services().map(AsRef::as_ref).filter(|it: &&Service| {
            label::STACK.get(&it.spec.labels).is_some_and(|it| it == name)
                && !it.spec.kind().is_one_off()
        });
        let services = Vec::from_iter(services);
        let recorded = record.removed.iter().filter(|_| listed.is_empty() && services.is_empty());
        let mut removed = Vec::from_iter(
            recorded.map(|it| it.name.clone()).chain(listed.iter().map(|it| (*it).to_owned())),
        );
        removed.retain(|it| catalog.service(it).is_none());
        let mut project =
            Self { catalog, name, record, services, parts: Vec::new(), has_pending_claims: false };
        project.services.clone().into_iter().for_each(|service| project.add_service(service));
        for (name, record) in catalog.records("") {
            let is_of_run = |claim: &Claim| project.is_claim_of_run(&name, claim);
            let only_runs = record.claims.first().filter(|_| record.claims.iter().all(is_of_run));
            let claim = record.claims.iter().find(|it| removed.contains(&it.service));
            claim.or(only_runs).inspect(|it| project.add(&name, it.node));
        }
        project
    }

    /// Whether a container of this project's `compose run` has made the claim on a named volume. The
    /// claim outlives the container, and keeps only its name: `PROJECT_SERVICE-run-NUMBER`.
    fn is_claim_of_run(&self, data: &DataName, claim: &Claim) -> bool {
        let Some((service, number)) = claim.service.rsplit_once("-run-") else { return false };
        let is_in =
            |project: &str| service.strip_prefix(project).is_some_and(|key| key.starts_with('_'));
        let mut projects = self.catalog.projects().keys();
        number.parse::<u32>().is_ok()
            && is_in(self.name)
            && !projects.any(|other| other.len() > self.name.len() && is_in(other))
            && !data.is_bind()
            && parse_volume_name(data.as_str(), &claim.service).is_none()
    }

    fn add_service(&mut self, service: &Service) {
        let catalog = self.catalog;
        for slot in all_slots(catalog, service) {
            let task = image_volumes::next_task(catalog, service, slot);
            for data in local_data(&service.spec, &task) {
                let claimed = followed_claim(catalog, &data.name, &task).map(|it| it.node);
                match (claimed, &catalog.copies(&data.name)[..]) {
                    (Some(node), _) | (None, &[node]) => self.add(&data.name, node),
                    (None, _) => {
                        let mut tasks = catalog.store.tasks_of_service(service.id);
                        self.has_pending_claims |=
                            data.makes_claim && tasks.any(|it| it.is_active() && !it.is_assigned());
                    }
                }
            }
        }
    }

    fn add(&mut self, name: &DataName, node: NodeId) {
        if let Some(part) =
            self.parts.iter_mut().find(|it| it.node == node && it.group.names.contains(name))
        {
            part.own.extend(Some(name.clone()).filter(|it| !part.own.contains(it)));
            return;
        }
        let group = Group::on_node(self.catalog, std::slice::from_ref(name), node);
        let group = group.with_removed_services(self.catalog, node);
        if group.names.contains(name) {
            self.parts.push(Part { node, group, own: vec![name.clone()] });
        }
    }

    /// `local` is the node that is asked, and `to` the target of a move.
    #[must_use]
    pub fn state(&self, local: Option<NodeId>, to: Option<NodeId>) -> ProjectState {
        let catalog = self.catalog;
        let group = |part @ Part { node, group, own }: &Part<'_>| ProjectGroup {
            node_id: node.to_string(),
            node_name: catalog.node_name(*node),
            data: own.clone(),
            roots: group.roots(),
            read_only: group.names.iter().filter(|it| catalog.is_read_only(it)).cloned().collect(),
            with_options: group.volumes_with_options().collect(),
            services: BTreeSet::from_iter(group.services().map(|it| it.spec.name.to_string()))
                .into_iter()
                .collect(),
            obstacle: self.obstacle(part, to).unwrap_or_default(),
            problem: self.problem(part).unwrap_or_default(),
            details: Vec::new(),
        };
        let folder = |Folder { node, path, checksum }: &Folder| ProjectFolder {
            node_name: node.map(|it| catalog.node_name(it)).unwrap_or_default(),
            is_on_other_node: node.is_some() && *node != local,
            path: path.clone(),
            checksum: *checksum,
        };
        let followers = to.map(|it| self.followers(it)).unwrap_or_default();
        let move_problems = to.map(|it| self.move_problems(it)).unwrap_or_default();
        ProjectState {
            groups: self.parts.iter().map(group).collect(),
            has_pending_claims: self.has_pending_claims,
            unclaimed: self.unclaimed(),
            followers: followers.iter().map(|it| it.service.spec.name.to_string()).collect(),
            move_problems: move_problems.into_iter().collect(),
            standby: self.standby_state(),
            folders: self.record.folders.iter().map(folder).collect(),
            restoring: self.record.restoring.clone(),
            stopped_by_backup: self
                .stopped_by_backup()
                .map(|it| it.spec.name.to_string())
                .collect(),
            is_restored: self.record.history.is_restored,
            revisions: Some(self.record.history.revisions.clone())
                .filter(|revisions| *revisions != Revisions::default()),
            revision_summary: self.revision_summary(),
            rollout: self.rollout_status(),
            details: Vec::new(),
        }
    }

    /// Why a part's data cannot be read now.
    fn problem(&self, Part { node, own, .. }: &Part<'_>) -> Option<Problem> {
        let catalog = self.catalog;
        if catalog.is_gone(*node) {
            let (name, host) = (&own[0], catalog.node_name(*node));
            let problem =
                Problem::new(format!("{name} is on {host}, which is down or removed")).about(name);
            return Some(
                catalog.relocation(name, *node, None).mention(problem, "wait for it, or "),
            );
        }
        own.iter().find_map(|name| catalog.problem(name, *node))
    }

    /// Why a part can never run on `to`, or without that on any other node.
    fn obstacle(&self, Part { node, group, .. }: &Part<'_>, to: Option<NodeId>) -> Option<Problem> {
        let catalog = self.catalog;
        let others = catalog.store.nodes().filter(|it| to.map_or(it.id != *node, |to| it.id == to));
        let others = Vec::from_iter(others);
        let claims =
            Vec::from_iter(group.names.iter().flat_map(|it| catalog.record(it).claims.clone()));
        let removed = self.record.removed.iter().filter(|it| {
            catalog.service(&it.name).is_none()
                && claims.iter().any(|claim| claim.service == it.name)
        });
        let deployed = group.services().map(|it| (it.spec.name.as_str(), &it.spec.task.placement));
        let mut placements = deployed.chain(removed.map(|it| (it.name.as_str(), &it.placement)));
        let tied = placements.find(|(_, placement)| {
            !others.is_empty()
                && !others.iter().any(|node| satisfies_constraints(node, &placement.constraints))
        });
        let tied = tied.map(|(name, _)| {
            Problem::new(format!("the constraints of service {name} keep it on its node"))
                .about(name)
        });
        let parent = || {
            self.parent_folder(group)
                .map(|it| Problem::new(format!("{it} contains other projects")).about(it))
        };
        tied.or_else(parent).or_else(|| group.check_copyable().err())
    }

    /// The path through which this project, as a tool, mounts the folders of others in the group.
    fn parent_folder<'g>(&self, group: &'g Group<'_>) -> Option<&'g DataName> {
        group.names.iter().find(|outer| {
            let mut claims = self.catalog.record(outer).claims.clone();
            claims
                .retain(|it| self.services.iter().any(|own| own.spec.name.as_str() == it.service));
            claims.iter().any(|claim| {
                group
                    .names
                    .iter()
                    .any(|inner| self.catalog.is_above_project(&claim.service, outer, inner))
            })
        })
    }

    /// What a standby of a part copies. The data of the projects below a tool is not the tool's.
    fn roots(&self, Part { group, own, .. }: &Part<'_>) -> Vec<DataName> {
        if self.parent_folder(group).is_some() { own.clone() } else { group.roots() }
    }

    /// The mounts that may hold data which skep does not track.
    fn unclaimed(&self) -> Vec<LeftOut> {
        let mut names = BTreeSet::from_iter(
            self.services.iter().flat_map(|it| Vec::from_iter(mounted_names(&sample_task(it, 1)))),
        );
        let roots = Vec::from_iter(self.parts.iter().flat_map(|it| &it.group.names));
        names.retain(|name| {
            may_hold_data(name.as_str()) && !roots.iter().any(|root| root.contains(name))
        });
        let reason = "no service has claimed it, so each node has its own, or it is on the network";
        names.into_iter().map(|name| LeftOut::new(name, reason)).collect()
    }

    /// The start of a command for this project.
    fn command(&self) -> String {
        format!("skep compose -p {}", argument(self.name))
    }

    /// Says how to bring back the data that has left the project's home.
    fn hint(&self) -> Option<Problem> {
        let (catalog, ProjectRecord { home, folders, .. }) = (self.catalog, &self.record);
        let node = catalog
            .store
            .nodes()
            .find(|it| it.display_name() == *home && catalog.accepts_tasks(it.id))?;
        // A path outside the folder may be on a disk of its node.
        let is_portable = |name: &DataName| {
            !name.is_bind() || folders.iter().any(|it| DataName::new(&it.path).contains(name))
        };
        let away = self.parts.iter().find(|part| {
            catalog.node_name(part.node) != *home
                && part.own.iter().any(is_portable)
                && self.obstacle(part, Some(node.id)).is_none()
        })?;
        Some(
            Problem::new(format!(
                "project {} has data on {}, away from its node {home}",
                self.name,
                catalog.node_name(away.node)
            ))
            .mention("", format!("{} move {}", self.command(), argument(home)))
            .advise(" brings it back"),
        )
    }
}

/// What the cluster check reports about the projects.
#[must_use]
pub fn notices(catalog: &Catalog<'_>) -> Vec<ProjectNotice> {
    let deployed = catalog.store.services().filter_map(|it| {
        let name = label::STACK.get(&it.spec.labels)?;
        (it.spec.kind() == ServiceKind::Compose || catalog.projects().contains_key(name))
            .then_some(name)
    });
    let deployed = BTreeSet::from_iter(deployed);
    let mut notices = Vec::new();
    for name in &deployed {
        let project = Project::new(catalog, name, &[]);
        let standby = project.standby_state();
        let notice = ProjectNotice {
            name: (*name).to_owned(),
            problem: standby.problem.clone(),
            hint: project.running_update().or_else(|| project.hint()).unwrap_or_default(),
            stopped_by_backup: project.backup_problem().unwrap_or_default(),
            revision: project.revision_summary(),
            revision_problem: project.update_problem().unwrap_or_default(),
            details: Vec::new(),
        };
        let problems =
            [&notice.problem, &notice.hint, &notice.stopped_by_backup, &notice.revision_problem];
        if problems.iter().any(|problem| !problem.is_empty()) || !notice.revision.is_empty() {
            notices.push(notice);
        }
    }
    for (name, record) in
        catalog.projects().iter().filter(|(name, _)| !deployed.contains(name.as_str()))
    {
        if let Some(problem) = interrupted::problem_while_down(catalog, name, record) {
            notices.push(ProjectNotice { name: name.clone(), problem, ..<_>::default() });
        }
    }
    notices.extend(updates::refusal_notices(catalog));
    notices
}
