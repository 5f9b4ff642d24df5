//! Finds the services that an update changes, and orders them. Planning writes nothing.

use super::change::{Change, Stage};
use super::{data, images};
use crate::base::collections::BTreeSet;
use crate::cli::args::compose::Update;
use crate::cli::client::Client;
use crate::cli::context::Context;
use crate::cli::deploy::plan;
use crate::cli::deploy::plan::restarts::LABEL_DEPENDENCIES;
use crate::cli::deploy::plan::services::{ServicePlan, deployed_checksum};
use crate::cli::deploy::plan::update_state::has_failed_image;
use crate::cli::deploy::spec::{dependencies, image_of, key_of};
use crate::cli::deploy::wait::is_idle;
use crate::cli::deploy::wait::snapshot::Snapshot;
use crate::cli::error::{CliError, plain};
use crate::cli::images::copy_pin;
use crate::compose::project::closure;
use crate::model::engine::service::{Service, ServiceCheck, ServiceSpec};
use crate::model::engine::volume::ClusterVolumeList;
use crate::model::image::reference::strip_digest;

/// Each change follows those of its dependencies.
pub(super) fn changes(
    args: &Update,
    before: &Snapshot,
    ctx: &mut Context,
) -> Result<Vec<Change>, CliError> {
    let written = data::written(&ctx.client, &before.services)?;
    let mut planner = Planner {
        args,
        before,
        changes: Vec::new(),
        blocking_jobs: Vec::new(),
        data: BTreeSet::new(),
    };
    // A service needs more services than each of its dependencies does.
    let rank = |(index, service)| (needs(before, service).len(), index);
    for (_, index) in BTreeSet::from_iter(before.services.iter().enumerate().map(rank)) {
        let service = &before.services[index];
        let needs = needs(before, service);
        let data = needs.iter().filter_map(|name| written.get(name)).flatten().cloned().collect();
        planner.add(service, Change::new(service, needs, data), ctx)?;
    }
    // A dry run also shows whether later updates would lack a standby.
    if args.dry_run && args.restore_data {
        data::standbys(&ctx.client, &planner.data, &<_>::default())?;
    }
    Ok(planner.changes)
}

struct Planner<'a> {
    args: &'a Update,
    before: &'a Snapshot,
    changes: Vec<Change>,
    /// The jobs whose new image has failed. The new images of their dependents may need them.
    blocking_jobs: Vec<String>,
    /// The data of all selected services that follow a tag.
    data: BTreeSet<String>,
}

impl Planner<'_> {
    fn add(
        &mut self,
        service: &Service,
        mut change: Change,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let is_unfinished = change.stage == Stage::Started;
        let inactivity = self.inactivity(service).filter(|_| !is_unfinished);
        if !self.args.rollback && self.is_selected(service) {
            let reason =
                inactivity.or_else(|| images::exemption(&ctx.client, service, self.before));
            match reason {
                Some(reason) => ctx
                    .for_progress()
                    .print_line(&format!("Skipping service {}: {reason}", change.name()))?,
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
        let mut new = service.spec.clone();
        // Services with the same image get the same digest, even if the tag moves meanwhile.
        let is_same = |other: &&Change| {
            other.stage == Stage::Planned
                && other.has_new_image()
                && image_of(&other.old) == image_of(&new)
        };
        match self.changes.iter().find(is_same) {
            Some(other) => copy_pin(&mut new.task_template, &other.new.task_template),
            None => images::look_up(&mut new, ctx)?,
        }
        if image_of(&new) == image_of(&service.spec) {
            return Ok(());
        }
        let has_failed = !self.args.retry && has_failed_image(&new, &self.before.services);
        let job = self.blocking_jobs.iter().find(|job| change.needs.contains(*job));
        let sibling = self.failed_sibling(&new, ctx)?;
        if let Some(name) = job.or(has_failed.then_some(&new.name)).or(sibling.as_ref()) {
            ctx.print_error(&format!(
                "Skipping service {}: the new image of {name} has failed before; --retry tries it again",
                new.name
            ))?;
            self.blocking_jobs.extend(self.has_exited(service).then_some(new.name));
            return Ok(());
        }
        check_volumes(&ctx.client, &service.spec, &new)?;
        change.new = new;
        Ok(())
    }

    /// A service that stays on its old image, and whose image is released together with that of
    /// `spec`. A server and its worker must have the same version.
    fn failed_sibling(
        &self,
        spec: &ServiceSpec,
        ctx: &mut Context,
    ) -> Result<Option<String>, CliError> {
        let release = owner_and_tag(image_of(spec));
        if release.is_none() || self.args.retry || !self.args.services.is_empty() {
            return Ok(None);
        }
        for Service { spec: other, .. } in &self.before.services {
            if other.update_labels().failed_image.is_some()
                && owner_and_tag(image_of(other)) == release
            {
                let mut newest = other.clone();
                images::look_up(&mut newest, ctx)?;
                if has_failed_image(&newest, &self.before.services) {
                    return Ok(Some(newest.name));
                }
            }
        }
        Ok(None)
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
            spec.labels.insert(LABEL_DEPENDENCIES.to_owned(), format!("{sum:08x}"));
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
fn check_volumes(client: &Client, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), CliError> {
    let problems = |image_volumes| -> Result<Vec<String>, CliError> {
        let mut service = ServicePlan { image_volumes, ..<_>::default() };
        service.desired.spec = old.clone();
        let mut plan = plan::data::fetch(client, &[service], &<_>::default())?;
        let plan = plan.services.pop().unwrap_or_default();
        Ok([plan.errors, plan.warnings].concat())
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
    match found.iter().find(|problem| !known.contains(problem)) {
        Some(problem) => Err(plain(format!(
            "service {}: {problem}\nNothing was updated. Once the mounts are right, run 'skep compose \
             up -d --pull always {}'.",
            new.name,
            key_of(new)
        ))),
        None => Ok(()),
    }
}

/// The value of [`Change::needs`].
fn needs(snapshot: &Snapshot, service: &Service) -> BTreeSet<String> {
    closure(vec![service.spec.name.clone()], &|name| {
        let direct = snapshot.service(name).map(|service| dependencies(&service.spec));
        direct.into_iter().flatten().map(|dependency| dependency.service).collect()
    })
}
