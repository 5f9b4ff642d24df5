//! Applies `model::image::variant` to the spec of a Compose service.
//!
//! An image that neither a manager nor the registry can describe is accepted, unless the service
//! would then ignore its `platform`.

use std::collections::BTreeSet;

use skep_compose::stack::{ARCHITECTURE_CONSTRAINT, ResolveImage, Service as Wanted};
use skep_model::engine::image::ImageVariants;
use skep_model::engine::node::Node;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::task::Platform as PlacementPlatform;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::reference::{Reference, strip_digest};
use skep_model::image::variant::{ImageVariant, Need, select};
use skep_model::label;
use skep_model::problem::Problem;

use crate::client::{Client, encode};
use crate::deploy::cluster::Cluster;
use crate::deploy::spec::{container, image_of};
use crate::error::CliError;
use crate::images::{RegistryWait, copy_pin};
use crate::tasks::ObservedTask;

/// The manifests that a service's nodes run. Empty if they are not known.
pub(crate) type Manifests = BTreeSet<Digest>;

struct Image {
    /// `NAME:TAG@DIGEST`.
    name: String,
    variants: Vec<ImageVariant>,
}

impl Image {
    fn fetch(client: &Client, name: &str) -> Option<Self> {
        Self::fetch_with_wait(client, name, RegistryWait::UnlessPresent)
    }

    fn fetch_with_wait(client: &Client, name: &str, wait: RegistryWait) -> Option<Self> {
        let path = format!("/skep/image-variants?image={}{}", encode(name), wait.parameter('&'));
        let ImageVariants { digest, manifests, .. } = client.get(&path).ok()?;
        let variants = Vec::from_iter(manifests.iter().filter_map(|it| {
            Some(ImageVariant {
                platform: Platform::parse(&it.platform)?,
                manifest: it.digest.parse().ok()?,
            })
        }));
        let name = format!("{}@{digest}", strip_digest(name));
        (!variants.is_empty()).then_some(Self { name, variants })
    }

    fn of(client: &Client, spec: &ServiceSpec) -> Option<Self> {
        Self::fetch(client, Some(image_of(spec)).filter(|it| it.contains('@'))?)
    }

    /// Pins `spec` to this image, or to one of its manifests.
    fn apply(
        &self,
        spec: &mut ServiceSpec,
        hosts: &[Platform],
        need: Need<'_>,
    ) -> Result<Manifests, CliError> {
        let selection = select(&self.variants, hosts, need).map_err(|it| self.lacks(&it, need))?;
        let (name, variants) = match selection.pin {
            Some(pin) => (
                format!("{}@{}", strip_digest(&self.name), pin.manifest),
                std::slice::from_ref(pin),
            ),
            None => (self.name.clone(), &self.variants[..]),
        };
        if image_of(spec) != name {
            container(spec).image = name;
            let placement = |ImageVariant { platform, .. }: &ImageVariant| {
                PlacementPlatform::for_placement(platform.os.clone(), platform.architecture.clone())
            };
            spec.task_template.placement.get_or_insert_default().platforms =
                variants.iter().map(placement).collect();
        }
        Ok(selection.manifests)
    }

    fn lacks(&self, needed: &Platform, need: Need<'_>) -> CliError {
        let offered =
            Vec::from_iter(self.variants.iter().map(|it| it.platform.to_string())).join(", ");
        let (subject, remedy) = match need {
            Need::Any => ("the node needs", "use another tag, or build the image"),
            Need::Platform(_) => ("the service asks for", "use another tag or platform"),
            Need::Like(_) => (
                "the service runs",
                "wait for the publisher's repair, or set another `platform` if the data allows that",
            ),
        };
        let name = strip_digest(&self.name);
        let message =
            format!("image {name} is only for {offered}, but {subject} {needed}: {remedy}");
        CliError::Daemon { status: 409, problem: message.into(), code: <_>::default() }
    }
}

/// The manifest of `tag` for `platform`, as `NAME:TAG@DIGEST`, if a node of the platform `host` would
/// pull another one.
pub(crate) fn manifest_for(
    client: &Client,
    tag: &str,
    host: &Platform,
    platform: &Platform,
) -> Result<Option<String>, CliError> {
    let Some(image) = Image::fetch_with_wait(client, tag, RegistryWait::Always) else {
        return Ok(None);
    };
    let need = Need::Platform(platform);
    // The service may run on a node of another architecture.
    select(&image.variants, std::slice::from_ref(platform), need)
        .map_err(|it| image.lacks(&it, need))?;
    let pin = select(&image.variants, std::slice::from_ref(host), need).ok().and_then(|it| it.pin);
    Ok(pin.map(|it| format!("{}@{}", strip_digest(tag), it.manifest)))
}

/// The IDs of the nodes that have the service's tasks, or had its last one.
pub(crate) fn task_nodes<'a>(tasks: &'a [ObservedTask], service: &str) -> Vec<&'a String> {
    let own = || tasks.iter().filter(|it| it.service_id == service);
    let last = own().rfind(|it| it.status.container_status.is_some());
    own().filter(|it| !it.has_ended()).chain(last).map(|it| &it.node_id).collect()
}

/// The platforms of those `nodes` whose IDs are in `used`, or else of all of them.
pub(crate) fn hosts<'a>(
    nodes: impl Iterator<Item = &'a Node> + Clone,
    used: &[&String],
) -> Vec<Platform> {
    let is_placed = nodes.clone().any(|it| used.contains(&&it.id));
    let nodes = nodes.filter(|it| !is_placed || used.contains(&&it.id));
    nodes.filter_map(|it| Platform::parse(&it.description.platform.architecture)).collect()
}

/// Keeps the architecture of `previous`, and also its digest if the nodes would run the same manifests.
/// `None` if the service may have a `platform`, and one of the images cannot be described.
pub(crate) fn follow(
    client: &Client,
    spec: &mut ServiceSpec,
    previous: &ServiceSpec,
    hosts: &[Platform],
) -> Result<Option<Manifests>, CliError> {
    let (new, old) = match (Image::of(client, spec), Image::of(client, previous)) {
        (Some(new), Some(old)) => (new, old),
        _ if !architecture_constraints(spec).is_empty() => return Ok(None),
        (Some(new), None) => return new.apply(spec, hosts, Need::Any).map(Some),
        (None, _) => return Ok(Some(Manifests::new())),
    };
    let manifests = new.apply(spec, hosts, Need::Like(&old.variants))?;
    let is_same_tag =
        strip_digest(&old.name) == strip_digest(&new.name) && has_same_name(spec, previous);
    if is_same_tag
        && select(&old.variants, hosts, Need::Any).is_ok_and(|it| it.manifests == manifests)
    {
        copy_pin(&mut spec.task_template, &previous.task_template);
    }
    Ok(Some(manifests))
}

/// `eligible` has the IDs of the nodes that satisfy the service's constraints.
pub(crate) fn choose_for_deploy(
    client: &Client,
    spec: &mut ServiceSpec,
    desired: &Wanted,
    previous: Option<&ServiceSpec>,
    (cluster, eligible): (&Cluster, &[String]),
    warnings: &mut Vec<Problem>,
) -> Result<Manifests, CliError> {
    let nodes = cluster.nodes.iter().filter(|it| eligible.contains(&it.id));
    // A changed `platform` is the user's request for another architecture.
    if let Some(previous) =
        previous.filter(|it| architecture_constraints(it) == architecture_constraints(spec))
    {
        let deployed = cluster.service(&previous.name);
        let mut used = deployed.map(|it| task_nodes(&cluster.tasks, &it.id)).unwrap_or_default();
        let claimed = cluster.volumes.iter().chain(&cluster.binds);
        used.extend(
            claimed.filter(|it| it.claimed_by.contains(&previous.name)).map(|it| &it.node_id),
        );
        let hosts = hosts(nodes.clone(), &used);
        warnings.extend(
            desired.platform.as_ref().and_then(|it| unused_platform(client, previous, &hosts, it)),
        );
        if image_of(previous) == image_of(spec) {
            return Ok(Manifests::new());
        }
        let has_new_name = !has_same_name(spec, previous);
        let may_go_elsewhere = used.is_empty() && hosts.iter().any(|it| *it != hosts[0]);
        match follow(client, spec, previous, &hosts) {
            Ok(Some(manifests)) => return Ok(manifests),
            // A tag that exists only for another architecture is such a request too.
            Err(_) if has_new_name || may_go_elsewhere => {}
            Err(_) if is_selected_manifest(client, spec, previous) => {
                copy_pin(&mut spec.task_template, &previous.task_template);
                return Ok(Manifests::new());
            }
            // A refusal would leave the application down.
            Err(CliError::Daemon { problem, .. }) if deployed.is_none() => {
                let name = &spec.name;
                warnings.push(
                    problem.prefixed(format!("service {name} keeps its last image: ")).about(name),
                );
                copy_pin(&mut spec.task_template, &previous.task_template);
                return Ok(Manifests::new());
            }
            Err(error) => return Err(error),
            Ok(None) => {}
        }
    }
    choose_new(client, spec, desired, &hosts(nodes, &[]))
}

/// Refuses a multi-platform image that the manager cannot describe, if a node would run another
/// architecture of it than `wanted`. The service would write its data with that one.
fn check_undescribed(
    spec: &ServiceSpec,
    hosts: &[Platform],
    wanted: &Platform,
) -> Result<(), CliError> {
    let runs_other = |host: &&Platform| {
        let mut listed = spec.task_template.placement.iter().flat_map(|it| &it.platforms);
        host.architecture != wanted.architecture
            && host.rank(wanted).is_some()
            && listed.any(|it| it.architecture == host.architecture)
    };
    let Some(host) = hosts.iter().find(runs_other) else { return Ok(()) };
    let message = format!(
        "image {} would run as {host} instead of {wanted}, because neither a manager nor the \
         registry provides it: load it on a manager",
        strip_digest(image_of(spec))
    );
    Err(CliError::Daemon { status: 409, problem: message.into(), code: <_>::default() })
}

fn choose_new(
    client: &Client,
    spec: &mut ServiceSpec,
    desired: &Wanted,
    hosts: &[Platform],
) -> Result<Manifests, CliError> {
    let listed = spec.task_template.placement.iter().flat_map(|it| &it.platforms);
    let is_native =
        listed.clone().any(|it| hosts.iter().any(|host| host.architecture == it.architecture));
    if desired.platform.is_none() && is_native {
        return Ok(Manifests::new());
    }
    let Some(mut image) = Image::of(client, spec) else {
        desired.platform.iter().try_for_each(|wanted| check_undescribed(spec, hosts, wanted))?;
        return Ok(Manifests::new());
    };
    let need = desired.platform.as_ref().map_or(Need::Any, Need::Platform);
    // A node's tag may name the manifest that another service has selected.
    let may_ask = desired.resolve_image != Some(ResolveImage::Never)
        && label::FILE_IMAGE.get(&spec.labels).is_none_or(|it| !it.contains('@'));
    if let ([only], true) = (&image.variants[..], may_ask)
        && desired.platform.as_ref() != Some(&only.platform)
        && let Some(index) = Image::fetch(client, strip_digest(&image.name))
        && (index.variants.contains(only) || select(&image.variants, hosts, need).is_err())
    {
        image = index;
    }
    image.apply(spec, hosts, need)
}

/// Whether `spec` has a node's tag that names the manifest of another service's `platform`.
fn is_selected_manifest(client: &Client, spec: &ServiceSpec, previous: &ServiceSpec) -> bool {
    let is_listed_in = |name: &str| {
        Image::fetch(client, name).is_some_and(|Image { variants, .. }| {
            variants.len() > 1
                && variants.iter().any(|it| image_of(spec).ends_with(&it.manifest.to_string()))
        })
    };
    is_listed_in(image_of(previous)) || is_listed_in(strip_digest(image_of(spec)))
}

fn architecture_constraints(spec: &ServiceSpec) -> Vec<&String> {
    let constraints = spec.task_template.placement.iter().flat_map(|it| &it.constraints);
    constraints.filter(|it| it.starts_with(ARCHITECTURE_CONSTRAINT)).collect()
}

/// Release 0.8.0 has started a service with its node's architecture, whatever its `platform`.
fn unused_platform(
    client: &Client,
    spec: &ServiceSpec,
    hosts: &[Platform],
    wanted: &Platform,
) -> Option<Problem> {
    let image = Image::of(client, spec)?;
    let manifests = select(&image.variants, hosts, Need::Any).ok()?.manifests;
    let mut running = image.variants.iter().filter(|it| manifests.contains(&it.manifest));
    let other = &running.find(|it| it.platform.architecture != wanted.architecture)?.platform;
    let text = format!(
        "service {} stays on {other}, with which it may have written data. To switch to {wanted}, \
         deploy it once with 'platform: {other}', and then with {wanted} again",
        spec.name
    );
    Some(Problem::new(text).about(&spec.name))
}

/// Whether the files of both specs name the same image, as `app` and `app:latest` do.
pub(super) fn has_same_name(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let name = |spec: &ServiceSpec| {
        Reference::parse(label::FILE_IMAGE.get(&spec.labels)?).ok().map(Reference::with_default_tag)
    };
    name(one) == name(other)
}
