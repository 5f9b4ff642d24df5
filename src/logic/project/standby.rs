//! Finds the data of a project that lacks a standby, and the requests that close the gap.
//!
//! The groups on one node share one standby, and so one instant. Existing standbys stay as they are,
//! and the first one on each node takes the groups that have none.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::engine::project::{LeftOut, ProjectStandby};
use skep_model::engine::standby::{StandbyRequest, StandbySettings};
use skep_model::engine::volume::DataStatus;
use skep_model::problem::Problem;
use skep_model::project_record::StandbyWish;
use skep_model::standby::{Phase, Settings, Standby};

use super::{Part, Project};
use crate::data::standby::request::{check_has_substitute, is_left_out};

impl<'a> Project<'a> {
    /// The standbys that copy a part, or will with their next round.
    pub(super) fn standbys_of(&self, part: &Part<'_>) -> Vec<&'a Standby> {
        let roots = self.roots(part);
        let keeps = |standby: &&Standby| {
            standby.phase != Phase::Removing
                && self.catalog.store.node(standby.node).is_some()
                && standby
                    .named_data()
                    .iter()
                    .any(|name| roots.iter().any(|root| name.contains(root)))
        };
        self.catalog.standbys().iter().filter(keeps).collect()
    }

    /// Those of the parts on this node.
    fn standbys_on(&self, holder: NodeId) -> Vec<&'a Standby> {
        let mut all: Vec<&Standby> = Vec::new();
        for part in self.parts.iter().filter(|it| it.node == holder) {
            let found = self.standbys_of(part);
            all.retain(|it| found.iter().all(|other| other.id != it.id));
            all.extend(found);
        }
        all
    }

    /// The node that the user has named, unless it has the data or is gone.
    fn wanted_node(&self, wish: Option<&StandbyWish>, holder: NodeId) -> Option<NodeId> {
        wish?.node.filter(|it| *it != holder && self.catalog.store.node(*it).is_some())
    }

    fn standby_obstacle(&self, part: &Part<'_>, wish: Option<&StandbyWish>) -> Option<Problem> {
        let existing = || self.standbys_on(part.node).first().map(|it| it.node);
        self.obstacle(part, self.wanted_node(wish, part.node).or_else(existing))
    }

    fn is_excluded(&self, wish: Option<&StandbyWish>, name: &DataName) -> bool {
        let mut deployments = self.services.iter().map(|service| &service.spec.deployment);
        wish.is_some_and(|it| it.excluded.contains(name))
            || deployments.any(|it| it.standby_excluded.contains(name))
    }

    pub(super) fn standby_state(&self) -> ProjectStandby {
        let (wish, command) = (self.record.standby.as_ref(), self.command());
        let mut state = ProjectStandby { is_wanted: wish.is_some(), ..ProjectStandby::default() };
        let (mut ids, mut missing) = (BTreeSet::new(), Vec::new());
        let mut problem = Problem::default();
        for part in &self.parts {
            let standbys = self.standbys_of(part);
            ids.extend(standbys.iter().map(|it| it.id.to_string()));
            let mut shared = standbys.iter().filter(|it| !it.wanted.is_empty());
            if let Some(obstacle) = shared.find_map(|it| self.obstacle(part, Some(it.node))) {
                let name = &part.own[0];
                problem = obstacle
                    .prefixed(format!("{name} blocks the promotion of its standby, because "))
                    .about(name)
                    .next_remedy(": ")
                    .mention("run", format!("{command} standby rm"))
                    .mention(" and", format!("{command} standby add"));
            }
            for name in self.roots(part) {
                let reason = match self.standby_obstacle(part, wish) {
                    _ if standbys.iter().any(|it| !it.excludes(&name)) => {
                        state.covered.push(name);
                        continue;
                    }
                    Some(obstacle) => obstacle,
                    None if standbys.is_empty() && !self.is_excluded(wish, &name) => {
                        missing.push(name);
                        continue;
                    }
                    None => "it is excluded, or large and read-only; --include copies it".into(),
                };
                state.left_out.push(LeftOut::new(name, reason));
            }
        }
        let pending = self
            .record
            .pending_standbys
            .iter()
            .find(|name| !state.covered.iter().any(|it| it.contains(name)));
        if let Some(name) = pending {
            problem = Problem::new(format!(
                "the file asks for a standby of {name}, which was never created"
            ))
            .about(name)
            .mention(
                "deploy it again, or run",
                format!("skep volume standby add {}", name.argument()),
            );
        } else if !missing.is_empty() && (wish.is_some() || !ids.is_empty()) {
            problem = self.explain_missing(&missing);
        }
        state.problem = problem;
        ProjectStandby { ids: ids.into_iter().collect(), ..state }
    }

    fn explain_missing(&self, missing: &[DataName]) -> Problem {
        let command = self.command();
        let problem = Problem::new(format!("no standby copies {}", DataName::join(missing, ", ")))
            .about_all(missing)
            .mention("run", format!("{command} standby add"))
            .advise(", with --exclude for data that needs none");
        if self.record.standby.is_none() {
            return problem;
        }
        problem.mention(", or end the protection with", format!("{command} standby rm"))
    }

    /// The project's wish after `compose standby add` with these flags, or after a deploy without any.
    /// It excludes the large read-only data that is new. `measure` asks a node about a name.
    ///
    /// # Errors
    /// If the flags name other data, or the cluster can have no standby.
    pub fn wish(
        &self,
        flags: &StandbyRequest,
        node: Option<NodeId>,
        measure: &dyn Fn(NodeId, &DataName) -> Option<DataStatus>,
    ) -> Result<StandbyWish, Problem> {
        if self.services.is_empty() && self.parts.is_empty() {
            return Err(Problem::new("the project is not deployed")
                .mention("run", "skep compose up -d")
                .advise(" first"));
        }
        if self.catalog.store.nodes().count() < 2 {
            return Err("the swarm has no other node: join one".into());
        }
        let roots = Vec::from_iter(self.parts.iter().flat_map(|it| it.group.roots()));
        if let Some(other) =
            flags.exclude.iter().chain(&flags.include).find(|it| !roots.contains(it))
        {
            return Err(Problem::new(format!(
                "{other:?} is not a separate mount of the project: name one of {roots:?}"
            ))
            .about(other)
            .about_all(&roots));
        }
        let first = self.parts.iter().find_map(|it| self.standbys_of(it).pop());
        let settings = first.map(|it| it.settings).unwrap_or_default();
        let default = StandbyWish { settings, ..<_>::default() };
        let mut wish = self.record.standby.clone().unwrap_or(default);
        wish.settings = Settings::from(&flags.settings.or(&wish.settings.into()));
        wish.settings.check()?;
        wish.node = node.or(wish.node);
        wish.excluded.retain(|it| !flags.include.contains(it) && !flags.exclude.contains(it));
        wish.excluded.extend_from_slice(&flags.exclude);
        for part in self.parts.iter().filter(|it| self.standbys_of(it).is_empty()) {
            for name in part.group.roots() {
                let size = || measure(part.node, &name).and_then(|it| it.size).unwrap_or_default();
                let is_open = !flags.include.contains(&name) && !wish.excluded.contains(&name);
                if is_open
                    && self.catalog.is_read_only(&name)
                    && is_left_out(self.catalog, &name, &size())
                {
                    if !self.is_excluded(Some(&wish), &name) {
                        check_has_substitute(self.catalog, &name, part.node, wish.node, measure)?;
                    }
                    wish.excluded.push(name);
                }
            }
        }
        Ok(wish)
    }

    /// The requests that fulfil a wish. With `flags`, they also change the existing standbys.
    #[must_use]
    pub fn standby_requests(
        &self,
        wish: &StandbyWish,
        flags: Option<&StandbyRequest>,
    ) -> Vec<StandbyRequest> {
        let mut requests = Vec::new();
        for holder in BTreeSet::from_iter(self.parts.iter().map(|it| it.node)) {
            let (node, mut standbys) =
                (self.wanted_node(Some(wish), holder), self.standbys_on(holder));
            if node.is_some() && flags.is_some_and(|it| !it.node.is_empty()) {
                standbys.retain(|it| Some(it.node) == node);
            }
            let targets =
                standbys.iter().copied().map(Some).chain(standbys.is_empty().then_some(None));
            for (at, standby) in targets.enumerate() {
                let is_first =
                    standbys[..at].iter().all(|it| standby.is_some_and(|own| own.node != it.node));
                let (mut kept, mut new) = (Vec::new(), Vec::new());
                for part in self.parts.iter().filter(|it| it.node == holder) {
                    let mut keepers = self.standbys_of(part);
                    keepers.retain(|it| standby.is_some_and(|own| own.node == it.node));
                    if keepers.iter().any(|it| standby.is_some_and(|own| own.id == it.id)) {
                        kept.extend(part.group.roots());
                    } else if is_first
                        && keepers.is_empty()
                        && self.obstacle(part, standby.map(|it| it.node).or(node)).is_none()
                    {
                        new.extend(part.group.roots());
                    }
                }
                if flags.is_some() || !new.is_empty() {
                    let flags = flags.cloned().unwrap_or_default();
                    requests.extend(self.request(wish, flags, standby, node, [kept, new]));
                }
            }
        }
        requests
    }

    /// The request for a standby that has the data `kept`, and gets `new`. `None` if all is excluded.
    fn request(
        &self,
        wish: &StandbyWish,
        flags: StandbyRequest,
        standby: Option<&Standby>,
        node: Option<NodeId>,
        [kept, new]: [Vec<DataName>; 2],
    ) -> Option<StandbyRequest> {
        let with = [&kept[..], &new].concat();
        let is_excluded = |name: &&DataName| {
            flags.exclude.contains(name)
                || (new.contains(name)
                    && !flags.include.contains(name)
                    && self.is_excluded(Some(wish), name))
        };
        let exclude = Vec::from_iter(with.iter().filter(is_excluded).cloned());
        let mut names = Vec::from_iter(
            with.iter()
                .filter(|name| standby.map_or(!exclude.contains(name), |it| it.covers(name))),
        );
        names.retain(|name| !self.catalog.record(name).claims.is_empty());
        let name = names
            .into_iter()
            .min_by_key(|it| (exclude.contains(it), self.catalog.is_read_only(it)))?;
        let settings = standby.map_or_else(
            || wish.settings.into(),
            |it| flags.settings.or(&StandbySettings::from(it.settings)),
        );
        Some(StandbyRequest {
            name: name.clone(),
            node: standby.map(|it| it.node).or(node).map(|it| it.to_string()).unwrap_or_default(),
            settings,
            include: flags.include.iter().filter(|it| with.contains(it)).cloned().collect(),
            exclude,
            with: with.clone(),
        })
    }
}
