//! Finds the services that an update changes, and orders them. Planning writes nothing.

use std::collections::{BTreeMap, BTreeSet};

use skep_compose::project::closure;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::service::{Service, ServiceCheck, ServiceSpec};
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::image::reference::strip_digest;
use skep_model::problem::Problem;

use super::change::{Change, Scope};
use super::data;
use super::images::{self, Loaded, Lookups};
use crate::args::compose::Update;
use crate::client::Client;
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::deploy::cluster;
use crate::deploy::plan;
use crate::deploy::plan::images::is_older;
use crate::deploy::plan::services::{ServicePlan, deployed_checksum};
use crate::deploy::plan::update_state::has_failed;
use crate::deploy::plan::variants::{self, Manifests};
use crate::deploy::spec::{dependencies, image_of, key_of};
use crate::deploy::wait::is_idle;
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};
use crate::images::RegistryWait;
use crate::live_view::{self, Mark};
use crate::message::own_name;
use crate::tasks::ObservedTask;

pub(super) struct UpdatePlan {
    /// Each follows those of its dependencies.
    pub changes: Vec<Change>,
    /// The tags that their registries have not resolved. Their services stay as they are.
    pub failed_lookups: Vec<String>,
    /// The services that stay on their images although their tags have others.
    pub skipped: Vec<String>,
    /// What each service can write to.
    pub data: BTreeMap<String, Vec<DataName>>,
}

pub(super) fn plan(
    args: &Update,
    project: &str,
    before: &Snapshot,
    ctx: &mut Context,
) -> Result<UpdatePlan, CliError> {
    let specs = Vec::from_iter(before.services.iter().map(|service| &service.spec));
    let written = data::written(&ctx.client, &specs)?;
    let mut planner = Planner {
        args,
        before,
        nodes: ctx.client.get("/nodes")?,
        tasks: cluster::tasks(&ctx.client, project)?,
        lookups: Lookups::default(),
        changes: Vec::new(),
        blocking_jobs: Vec::new(),
        skipped: Vec::new(),
        data: BTreeSet::new(),
    };
    // A service needs more services than each of its dependencies does.
    let rank = |(index, service)| (needs(before, service).len(), index);
    for (_, index) in BTreeSet::from_iter(before.services.iter().enumerate().map(rank)) {
        let service = &before.services[index];
        let needs = needs(before, service);
        let data = needs.iter().filter_map(|name| written.get(name)).flatten().cloned().collect();
        let change = Change::new(Scope::Image, Some(service), &service.spec);
        planner.add(service, Change { needs, data, ..change }, ctx)?;
    }
    // A dry run also shows whether later updates would lack a standby.
    if args.dry_run && args.restore_data {
        data::standbys(&ctx.client, &planner.data)?;
    }
    Ok(UpdatePlan {
        failed_lookups: planner.lookups.failed(),
        changes: planner.changes,
        skipped: planner.skipped,
        data: written,
    })
}

/// What the registry has for a service.
enum Candidate {
    /// Its nodes would run the same manifests.
    Unchanged,
    /// The service stays as it is, for this reason.
    Held(Obstacle),
    New(Box<ServiceSpec>, Manifests),
}

#[derive(Clone)]
struct Obstacle {
    reason: String,
    /// The tag has an image that the user wants, and that `--retry` would install.
    is_wanted: bool,
}

impl Candidate {
    const fn held(reason: String, is_wanted: bool) -> Self {
        Self::Held(Obstacle { reason, is_wanted })
    }
}

struct Planner<'a> {
    args: &'a Update,
    before: &'a Snapshot,
    nodes: Vec<Node>,
    /// Also those of earlier specs.
    tasks: Vec<ObservedTask>,
    lookups: Lookups,
    changes: Vec<Change>,
    /// The jobs that stay on their old images, with the reasons. The new images of their dependents may need them.
    blocking_jobs: Vec<(String, Obstacle)>,
    skipped: Vec<String>,
    /// The data of all selected services that follow a tag.
    data: BTreeSet<DataName>,
}

impl Planner<'_> {
    fn add(
        &mut self,
        service: &Service,
        mut change: Change,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let is_unfinished = service.has_unfinished_update;
        let inactivity = self.inactivity(service).filter(|_| !is_unfinished);
        if self.is_selected(service) {
            match self.skip_reason(service, ctx) {
                Some(reason) => {
                    let ctx = &mut ctx.for_progress();
                    ctx.show(key_of(&service.spec), Mark::Done, &format!("Skipped: {reason}"));
                    ctx.print_step(&format!("Skipping service {}: {reason}", change.name()))?;
                }
                None => self.choose_image(service, &mut change, ctx)?,
            }
        }
        let follows = self.follow_dependencies(&ctx.client, &mut change)? && inactivity.is_none();
        if is_unfinished || change.has_new_image() || follows {
            self.changes.push(change);
        }
        Ok(())
    }

    /// A named service selects the one-shot services that it depends on.
    fn is_selected(&self, service: &Service) -> bool {
        let is_named =
            |service: &Service| self.args.services.iter().any(|key| key == key_of(&service.spec));
        self.args.services.is_empty()
            || is_named(service)
            || (self.has_exited(service) && self.has_dependent(service, &is_named))
    }

    fn has_exited(&self, service: &Service) -> bool {
        is_idle(service, &self.before.tasks)
    }

    fn has_dependent(&self, service: &Service, matches: &dyn Fn(&Service) -> bool) -> bool {
        let mut others = self.before.services.iter().filter(|other| matches(other));
        others.any(|other| needs(self.before, other).contains(&service.spec.name))
    }

    /// Why the update must not start the service.
    fn inactivity(&self, service: &Service) -> Option<&'static str> {
        let is_stopped = |Service { spec, .. }: &Service| {
            spec.stopped || spec.mode.replicated.iter().any(|mode| mode.replicas == Some(0))
        };
        let required =
            dependencies(&service.spec).into_iter().filter(|dependency| dependency.required);
        let mut required =
            required.filter_map(|dependency| self.before.service(&dependency.service));
        if is_stopped(service) {
            Some("it is stopped")
        } else if required.any(is_stopped) {
            Some("a service that it depends on is stopped")
        } else if !self.has_dependent(service, &|other| !self.has_exited(other)) {
            Some("it has exited, and no running service depends on it")
        } else {
            None
        }
    }

    fn choose_image(
        &mut self,
        service: &Service,
        change: &mut Change,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        self.data.extend(change.data.iter().cloned());
        let name = &service.spec.name;
        let key = key_of(&service.spec);
        live_view::set(key, Mark::Working, "Looking up");
        let obstacle = match self.candidate(service, ctx)? {
            Candidate::Unchanged => {
                live_view::set(key, Mark::Done, "Up to date");
                return Ok(());
            }
            Candidate::Held(reason) => reason,
            Candidate::New(new, manifests) => match self.blocking_relative(service, change, ctx)? {
                Some(obstacle) => obstacle,
                None => {
                    check_volumes(&ctx.client, &service.spec, &new)?;
                    (change.new, change.manifests) = (*new, manifests);
                    live_view::set(key, Mark::Working, "Outdated");
                    return Ok(());
                }
            },
        };
        ctx.print_error(&format!("Skipping service {}: {}", own_name(name), obstacle.reason))?;
        self.skipped.extend(obstacle.is_wanted.then(|| name.clone()));
        live_view::set(key, Mark::Failed, "Skipped");
        self.blocking_jobs.extend(self.has_exited(service).then(|| (name.clone(), obstacle)));
        Ok(())
    }

    fn candidate(&mut self, service: &Service, ctx: &mut Context) -> Result<Candidate, CliError> {
        let old = &service.spec;
        let name = own_name(&old.name);
        let unknown =
            || Candidate::held(format!("the lookup of the image of {name} has failed"), false);
        let loaded = match self.args.loaded {
            true => images::newer_loaded(&ctx.client, old)?,
            false => Loaded::None,
        };
        let follows_registry = || {
            !self.args.loaded
                || images::exemption(&ctx.client, service, self.before, false).is_none()
        };
        let is_loaded = matches!(loaded, Loaded::Newer(_));
        let mut new = match loaded {
            Loaded::Newer(new) => *new,
            Loaded::Older if !follows_registry() => {
                return Ok(Candidate::held(
                    format!("the loaded image of {name} is not a newer one"),
                    false,
                ));
            }
            Loaded::None if !follows_registry() => return Ok(Candidate::Unchanged),
            Loaded::None | Loaded::Older => match self.lookups.newest(old, ctx)? {
                Some(new) => new,
                None => return Ok(unknown()),
            },
        };
        if image_of(&new) == image_of(old) {
            return Ok(Candidate::Unchanged);
        }
        let login = registry_auth::header_or_warn(ctx, image_of(old))?;
        let hosts =
            variants::hosts(self.nodes.iter(), &variants::task_nodes(&self.tasks, &service.id));
        let client = ctx.client.with_registry_auth(login.as_deref());
        let followed = variants::follow(&client, &mut new, old, &hosts).map_err(|error| {
            let CliError::Daemon { problem, .. } = error else { return error };
            plain(problem.prefixed(format!("service {name}: ")).suffixed("\nNothing was updated."))
        })?;
        let Some(manifests) = followed else {
            self.lookups.mark_failed(old);
            return Ok(unknown());
        };
        let project = self.before.services.iter().map(|it| &it.spec);
        Ok(if image_of(&new) == image_of(old) {
            Candidate::Unchanged
        } else if !self.args.retry && has_failed(project, image_of(&new), &manifests) {
            Candidate::held(
                format!("the new image of {name} has failed before; --retry tries it again"),
                true,
            )
        } else if !self.args.retry
            && !is_loaded
            && is_older(&client, image_of(&new), image_of(old), RegistryWait::Always)
        {
            let reason =
                format!("the tag of {name} has gone back to an older image; --retry installs that");
            Candidate::held(reason, true)
        } else {
            Candidate::New(Box::new(new), manifests)
        })
    }

    /// Why the service must wait for another one that stays on its old image. An application needs
    /// its migration and the reverse, and a server and its worker must have the same version.
    fn blocking_relative(
        &mut self,
        service: &Service,
        change: &Change,
        ctx: &mut Context,
    ) -> Result<Option<Obstacle>, CliError> {
        if let Some((_, obstacle)) =
            self.blocking_jobs.iter().find(|it| change.needs.contains(&it.0))
        {
            return Ok(Some(obstacle.clone()));
        }
        let release =
            owner_and_tag(image_of(&service.spec)).filter(|_| self.args.services.is_empty());
        for other in self.before.services.iter().filter(|it| it.id != service.id) {
            let is_related = (release.is_some() && owner_and_tag(image_of(&other.spec)) == release)
                || (self.has_exited(service) && needs(self.before, other).contains(change.name()));
            if !is_related || !self.is_selected(other) || self.skip_reason(other, ctx).is_some() {
                continue;
            }
            if let Candidate::Held(reason) = self.candidate(other, ctx)? {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    fn skip_reason(&self, service: &Service, ctx: &Context) -> Option<&'static str> {
        let inactivity = self.inactivity(service).filter(|_| !service.has_unfinished_update);
        inactivity
            .or_else(|| images::exemption(&ctx.client, service, self.before, self.args.loaded))
    }

    /// Whether a dependency with `restart: true` changes. Also sets the checksums that `up` expects.
    fn follow_dependencies(&self, client: &Client, change: &mut Change) -> Result<bool, CliError> {
        let changed = |name: &str| {
            self.changes.iter().find(|other| other.name() == name && other.has_new_image())
        };
        let mut watched = dependencies(&change.new);
        watched.retain(|dependency| dependency.restart);
        if watched.iter().all(|dependency| changed(&dependency.service).is_none()) {
            return Ok(false);
        }
        let mut sums = [0_u32; 2];
        for Service { spec, .. } in
            watched.iter().filter_map(|dependency| self.before.service(&dependency.service))
        {
            let specs = changed(&spec.name).map_or([spec; 2], |other| [&other.old, &other.new]);
            for (sum, spec) in sums.iter_mut().zip(specs) {
                *sum = sum.wrapping_add(deployed_checksum(client, spec)?);
            }
        }
        for (sum, spec) in sums.iter().zip([&mut change.old, &mut change.new]) {
            spec.deployment.dependencies_checksum = Some(*sum);
        }
        Ok(true)
    }
}

/// `ghcr.io/shop` and `2` for `ghcr.io/shop/worker:2`. An official image has no owner.
fn owner_and_tag(image: &str) -> Option<(&str, &str)> {
    let (owner, name) = strip_digest(image).rsplit_once('/')?;
    let is_registry = !owner.contains('/') && owner.contains(['.', ':']);
    (!is_registry && !owner.ends_with("library")).then_some((owner, name.split_once(':')?.1))
}

/// Refuses an image for which `up` would warn about the data, as when its `VOLUME` has moved.
pub(super) fn check_volumes(
    client: &Client,
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> Result<(), CliError> {
    let problems = |image_volumes| -> Result<Vec<Problem>, CliError> {
        let mut service = ServicePlan { image_volumes, ..<_>::default() };
        service.desired.spec = old.clone();
        let mut plan = plan::data::fetch(client, &[service], &<_>::default())?;
        let plan = plan.services.pop().unwrap_or_default();
        Ok(plan.errors.iter().chain(&plan.warnings).cloned().collect())
    };
    let mut paths = client.post_json::<ServiceCheck>("/skep/services/check", new)?.image_volumes;
    let all: ClusterVolumeList = client.get("/skep/volumes")?;
    let found = problems(paths.clone())?;
    // The problems that remain with only the paths that the service already keeps are not new.
    paths.retain(|path| {
        all.volumes
            .iter()
            .any(|volume| volume.image_path == *path && volume.services.contains(&old.name))
    });
    let known = problems(paths)?;
    match found.into_iter().find(|problem| !known.contains(problem)) {
        Some(problem) => Err(plain(
            problem
                .prefixed(format!("service {}: ", new.name))
                .about(&new.name)
                .next_remedy("\n")
                .mention(
                    "Nothing was updated. Once the mounts are right, run",
                    format!("skep compose up -d --pull always {}", key_of(new)),
                )
                .advise("."),
        )),
        None => Ok(()),
    }
}

fn needs(snapshot: &Snapshot, service: &Service) -> BTreeSet<String> {
    needs_among(&service.spec.name, &|name| Some(&snapshot.service(name)?.spec))
}

/// The value of [`Change::needs`], if `find` returns the specs of the project's services.
pub(super) fn needs_among<'a>(
    name: &str,
    find: &dyn Fn(&str) -> Option<&'a ServiceSpec>,
) -> BTreeSet<String> {
    closure(vec![name.to_owned()], &|name| {
        find(name).into_iter().flat_map(dependencies).map(|dependency| dependency.service).collect()
    })
}
