//! Checks that an update can begin, pulls its images, and gives its plan to the leader.

use skep_model::engine::rollout::{RequestedChange, RolloutOptions, RolloutRequest, RolloutStatus};
use skep_model::engine::system::Info;
use skep_model::problem::Problem;
use skep_model::rollout::LEVEL;

use super::change::{Change, Scope};
use super::{data, images};
use crate::args::compose::Update;
use crate::client::Client;
use crate::client::data::feature_level;
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::deploy::spec::image_of;
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};
use crate::images::NODE_TIMEOUT_SECS;
use crate::tasks::describe;

pub(super) const fn options(args: &Update) -> RolloutOptions {
    RolloutOptions {
        restore_data: args.restore_data,
        wait_timeout_secs: args.wait_timeout,
        monitor_secs: args.monitor,
    }
}

/// The leader would refuse too, but only after the images are loaded.
pub(super) fn check_level(client: &Client) -> Result<(), CliError> {
    if feature_level(client)? >= LEVEL {
        return Ok(());
    }
    let problem = Problem::new("nothing was updated, because the upgrade of skep is not finalized");
    Err(plain(problem.run("upgrade all managers, then run", "skep upgrade --finalize")))
}

/// An update that has yet to be submitted.
pub(super) struct Submission<'a> {
    pub args: &'a Update,
    pub project: &'a str,
    /// The services from which the changes were planned.
    pub before: &'a Snapshot,
    /// The project's last rollout at that time.
    pub last: Option<&'a RolloutStatus>,
}

impl Submission<'_> {
    /// The IDs of the standbys that take a restore point. Fails if `--restore-data` lacks one.
    pub(super) fn standbys(
        &self,
        changes: &[Change],
        client: &Client,
    ) -> Result<Vec<String>, CliError> {
        // The points of a halted rollout stay, because later ones have its migration.
        if self
            .last
            .is_some_and(|it| it.is_halted() && it.may_have_migrated && !it.points.is_empty())
        {
            return Ok(Vec::new());
        }
        let changed = changes.iter().filter(|change| change.has_new_program());
        let names = changed.flat_map(|change| change.data.iter().cloned()).collect();
        match data::standbys(client, &names) {
            Ok(standbys) => Ok(standbys.into_iter().map(|standby| standby.id).collect()),
            Err(error) if self.args.restore_data => Err(error),
            Err(_) => Ok(Vec::new()),
        }
    }

    /// Pulls the images, and changes nothing else. The request lacks the specs of [`requested`].
    pub(super) fn prepare(
        &self,
        changes: &[Change],
        ctx: &mut Context,
    ) -> Result<RolloutRequest, CliError> {
        let standbys = self.standbys(changes, &ctx.client)?;
        self.check_cluster(changes, &ctx.client)?;
        images::pull(changes, self.before, ctx)?;
        self.check_cluster(changes, &ctx.client)?;
        Ok(RolloutRequest {
            previous: self.last.map(|last| last.id.clone()).unwrap_or_default(),
            options: options(self.args),
            standbys,
            ..RolloutRequest::default()
        })
    }

    fn check_cluster(&self, changes: &[Change], client: &Client) -> Result<(), CliError> {
        let now = Snapshot::fetch(client, self.project)?;
        for change in changes {
            let name = change.name();
            let [current, planned] =
                [&now, self.before].map(|it| it.service(name).map(|it| &it.spec));
            let obstacle = if current == planned {
                outage(client, change, &now)
            } else {
                Some(Problem::new(format!("another client has changed service {name}")).about(name))
            };
            if let Some(obstacle) = obstacle {
                return Err(plain(obstacle.suffixed("\nNothing was updated: try again later.")));
            }
        }
        Ok(())
    }
}

pub(super) fn requested(
    changes: &[Change],
    ctx: &mut Context,
) -> Result<Vec<RequestedChange>, CliError> {
    let mut all = Vec::new();
    for change in changes {
        all.push(RequestedChange {
            service: change.name().to_owned(),
            spec: (change.scope != Scope::Dropped).then(|| change.new.clone()),
            stops_first: change.stops_first,
            manifests: change.manifests.iter().map(ToString::to_string).collect(),
            registry_auth: registry_auth::header_or_warn(ctx, image_of(&change.new))?
                .unwrap_or_default(),
        });
    }
    Ok(all)
}

/// Why no image would work now: the service or a dependency lacks its node.
fn outage(client: &Client, change: &Change, snapshot: &Snapshot) -> Option<Problem> {
    for service in change.needs.iter().filter_map(|name| snapshot.service(name)) {
        for task in snapshot.tasks_of(&service.id).filter(|it| it.should_run() && !it.has_ended()) {
            // An unscheduled task does not block a revision, which may correct its constraints.
            if task.is_stalled() && (change.scope == Scope::Image || !task.node_id.is_empty()) {
                return Some(describe(task, service));
            }
            // The leader may not have noticed yet.
            let node = client.on_node(&task.node_id);
            if !task.node_id.is_empty()
                && node.get_within::<Info>("/info?skipNodeWarnings=1", NODE_TIMEOUT_SECS).is_err()
            {
                let name = &service.spec.name;
                let cause = format!("the node of service {name} does not respond");
                return Some(Problem::new(cause).about(name));
            }
        }
    }
    None
}
