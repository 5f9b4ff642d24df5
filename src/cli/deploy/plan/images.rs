//! Chooses the image of each service of a deploy.
//!
//! | Policy    | `stack deploy`                           | `compose up`                            |
//! |-----------|------------------------------------------|-----------------------------------------|
//! | `Always`  | The registry's                           | The registry's                          |
//! | `Changed` | The registry's if the tag is a new one   | The cluster's, or else the registry's   |
//! | `Never`   | The current or a loaded one, or the tag  | The cluster's                           |

use std::collections::BTreeMap;

use skep_compose::stack::{Defaults, ResolveImage, Service as Wanted};
use skep_model::engine::image::{ImageInspect, ImageVariants};
use skep_model::engine::service::{ServiceCheck, ServiceSpec};
use skep_model::engine::task::TaskSpec;
use skep_model::image::reference::strip_digest;
use skep_model::problem::Problem;

use crate::client::{Client, encode};
use crate::context::Context;
use crate::deploy::options::DeployOptions;
use crate::deploy::spec::{container, image_of};
use crate::error::{CliError, plain};
use crate::images::{self, Lookup, RegistryWait};
use crate::output::age::now_micros;

/// Has the daemon check a spec. The second argument is the query of that request.
pub(crate) type Check<'a> = &'a dyn Fn(&ServiceSpec, &str) -> Result<ServiceCheck, CliError>;

/// The images of one deploy.
pub(crate) struct Images<'a> {
    defaults: Defaults,
    options: &'a DeployOptions,
    /// Identifies the deploy to the daemon, which then lists the nodes' images once.
    id: String,
    /// The result of each registry lookup, so that an image is looked up once.
    lookups: BTreeMap<String, (TaskSpec, Lookup)>,
}

impl<'a> Images<'a> {
    pub(crate) fn new(defaults: Defaults, options: &'a DeployOptions) -> Self {
        let id = format!("{}-{}", std::process::id(), now_micros());
        Self { defaults, options, id, lookups: BTreeMap::new() }
    }

    /// Returns the result of `check` for the service with its chosen image. `previous` is the spec
    /// whose digest it gets by default if it is not deployed.
    pub(crate) fn pin(
        &mut self,
        ctx: &mut Context,
        desired: &mut Wanted,
        (current, previous): (Option<&ServiceSpec>, Option<&ServiceSpec>),
        auth: Option<&str>,
        check: Check<'_>,
    ) -> Result<ServiceCheck, CliError> {
        let is_compose = self.defaults == Defaults::Compose;
        let default = if is_compose { ResolveImage::Changed } else { ResolveImage::Always };
        let policy = self.options.resolve_image.or(desired.resolve_image).unwrap_or(default);
        let policy =
            if desired.is_built || desired.is_skipped { ResolveImage::Never } else { policy };
        let spec = &mut desired.spec;
        if is_compose {
            resolve_id(&ctx.client, &mut container(spec).image)?;
        }
        let skipped = images::pin(ctx, &mut spec.task_template, false, auth)?;
        let name = image_of(spec).to_owned();
        let previous = previous.filter(|it| !desired.is_skipped && image_of(it).contains('@'));
        let (is_deployed, current) = (current.is_some(), current.or(previous));
        let mut doubted = None;
        let current =
            current.filter(|it| [image_of(it), strip_digest(image_of(it))].contains(&&*name));
        let is_restored =
            |it: &&ServiceSpec| it.deployment.restored.is_some() && !desired.is_rebuilt;
        let is_always = self.options.resolve_image == Some(ResolveImage::Always);
        let restored = current.filter(is_restored).filter(|_| !is_always);
        if let Some(pin) = desired.pin.as_ref().or(restored.map(|it| &it.task_template)) {
            images::copy_pin(&mut spec.task_template, pin);
            return check(spec, &skipped.parameter('?'));
        }
        let is_required = is_compose && !desired.is_built && !desired.is_skipped;
        let required = if is_required { "&requireImage=1" } else { "" };
        if policy != ResolveImage::Always {
            if let Some(current) = current.filter(|_| !desired.is_rebuilt) {
                images::copy_pin(&mut spec.task_template, &current.task_template);
            }
            let is_never = policy == ResolveImage::Never;
            // `--resolve-image never` leaves a new service without a digest.
            let uses_loaded = current.is_some()
                || desired.is_built
                || (is_never && self.options.resolve_image.is_none());
            let present = present_image(&name, is_compose, is_never, uses_loaded);
            let query =
                format!("{}&presentImage={present}&deploy={}", skipped.parameter('?'), self.id);
            if is_never || current.is_some() {
                return check(spec, &(query + required));
            }
            if !present.is_empty() && self.lookups.get(&name).is_none_or(|it| it.1 != Lookup::Done)
            {
                let checked = check(spec, &query)?;
                let found = image_of(&checked.spec);
                if found != name {
                    match previous
                        .and_then(|it| Doubt::of(&ctx.client.with_registry_auth(auth), found, it))
                    {
                        None => return Ok(checked),
                        Some(doubt) => doubted = Some((checked, doubt)),
                    }
                }
            }
        }
        let lookup = self.look_up(ctx, &mut spec.task_template, name.clone(), auth)?;
        if let Some((checked, doubt)) = doubted.filter(|_| lookup != Lookup::Done) {
            return doubt.accept(&name, lookup).map(|()| checked);
        }
        // This node's copy of the tag may be older than the image of a removed service.
        if let Some(current) = current.filter(|_| lookup != Lookup::Done && !is_deployed) {
            images::copy_pin(&mut spec.task_template, &current.task_template);
            return check(
                spec,
                &format!("{}&presentImage=missing&deploy={}", skipped.parameter('?'), self.id),
            );
        }
        let required = if lookup == Lookup::Done { "" } else { required };
        let cause = if is_required && lookup == Lookup::Failed { "&registryFailed=1" } else { "" };
        check(spec, &(lookup.parameter('?') + required + cause))
    }

    /// Whether the registry has resolved the tag of this image for a deploy that is no dry run.
    pub(crate) fn has_looked_up(&self, image: &str) -> bool {
        let lookup = self.lookups.get(strip_digest(image));
        !self.options.dry_run && lookup.is_some_and(|it| it.1 == Lookup::Done)
    }

    pub(crate) fn has_asked_registry(&self) -> bool {
        !self.lookups.is_empty()
    }

    fn look_up(
        &mut self,
        ctx: &mut Context,
        template: &mut TaskSpec,
        name: String,
        auth: Option<&str>,
    ) -> Result<Lookup, CliError> {
        if let Some((pinned, lookup)) = self.lookups.get(&name) {
            images::copy_pin(template, pinned);
            return Ok(*lookup);
        }
        let lookup = images::pin(ctx, template, true, auth)?;
        self.lookups.insert(name, (template.clone(), lookup));
        Ok(lookup)
    }
}

/// Whether the pinned `image` is known to have been built before `other`. It counts as new from the
/// time at which the user has given it its tag on this node.
pub(crate) fn is_older(client: &Client, image: &str, other: &str, wait: RegistryWait) -> bool {
    let wait = wait.parameter('&');
    let created = |name: &str, kind: &str| {
        let path = format!("/skep/image-variants?created={kind}&image={}{wait}", encode(name));
        let time: jiff::Timestamp =
            client.get::<ImageVariants>(&path).ok()?.created.parse().ok()?;
        // A reproducible build has the time 0 or 1.
        Some(time.as_second()).filter(|it| *it > 1)
    };
    created(image, "tagged").is_some_and(|time| Some(time) < created(other, "built"))
}

/// Why the registry is asked although the cluster has an image under the service's new tag.
#[derive(Clone, Copy)]
struct Doubt {
    /// The tag may have been pulled long before the service's last image.
    is_latest: bool,
    is_older: bool,
}

impl Doubt {
    fn of(client: &Client, found: &str, previous: &ServiceSpec) -> Option<Self> {
        let last = image_of(previous);
        if found.rsplit('@').next() == last.rsplit('@').next() {
            return None;
        }
        let doubt = Self {
            is_latest: strip_digest(found).ends_with(":latest"),
            is_older: is_older(client, found, last, RegistryWait::UnlessPresent),
        };
        (doubt.is_latest || doubt.is_older).then_some(doubt)
    }

    /// Without the registry's response. A version in the file is the user's request for an older image.
    fn accept(self, name: &str, lookup: Lookup) -> Result<(), CliError> {
        if !(self.is_latest && self.is_older && lookup == Lookup::Failed) {
            return Ok(());
        }
        let message = format!(
            "the cluster's copy of {name} is older than the image that the service last ran, and the \
             registry has failed: try later, or accept that copy with '--pull never'"
        );
        Err(CliError::Daemon { status: 409, problem: message.into(), code: <_>::default() })
    }
}

/// The value of the parameter `presentImage`, which says what the daemon may replace the tag with.
fn present_image(name: &str, is_compose: bool, is_never: bool, uses_loaded: bool) -> &'static str {
    match (is_compose, is_never) {
        _ if name.contains('@') => "",
        (true, true) => "never",
        (true, false) => "missing",
        (false, _) if uses_loaded => "loaded",
        (false, _) => "",
    }
}

/// Replaces the ID of one of this node's images by a name, which other nodes need to fetch it.
fn resolve_id(client: &Client, image: &mut String) -> Result<(), CliError> {
    let digits = image.trim_start_matches("sha256:");
    if digits.len() < 12 || !digits.bytes().all(|it| it.is_ascii_hexdigit()) {
        return Ok(());
    }
    let found: ImageInspect = client.get(&format!("/images/{digits}/json"))?;
    let unnamed = || {
        plain(
            Problem::new(format!("image {image} has no name"))
                .mention("run", format!("skep tag {image} NAME")),
        )
    };
    *image = found.repo_digests.into_iter().chain(found.repo_tags).next().ok_or_else(unnamed)?;
    Ok(())
}
