//! Looks up and pulls the images of an update.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::engine::rollout::RolloutStatus;
use skep_model::engine::service::{Service, ServiceCheck, ServiceSpec};
use skep_model::engine::task::TaskSpec;
use skep_model::image::reference::{has_tag, strip_digest};
use skep_model::label;
use skep_model::verdict::Verdict;

use super::change::{Change, Scope};
use crate::client::{Client, nodes};
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::deploy::spec::key_of;
use crate::deploy::spec::{container, image_of};
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};
use crate::images::{
    Lookup, RegistryWait, copy_pin, has_loaded_tag, inspect, is_loaded, pin_with_wait, pull_pinned,
    stored_variants,
};
use crate::live_view::{self, Mark};
use crate::parse::value;

const WATCHTOWER: &str = "com.centurylinklabs.watchtower.";

/// Watchtower's labels, with the values that keep it from updating a container.
const OPT_OUTS: [(&str, bool); 3] = [("enable", false), ("monitor-only", true), ("no-pull", true)];

/// Why the service does not follow a tag in a registry, or with `takes_loaded` a loaded one either.
pub(super) fn exemption(
    client: &Client,
    service: &Service,
    snapshot: &Snapshot,
    takes_loaded: bool,
) -> Option<&'static str> {
    let (image, labels) = (image_of(&service.spec), &service.spec.labels);
    let on_node = |node| inspect(&client.on_node(node), image);
    let found = inspect(client, image)
        .or_else(|| nodes_of(&service.id, snapshot).into_iter().find_map(on_node));
    // A container has the labels of its image too.
    let own = service.spec.task_template.container_spec.iter().map(|it| &it.labels);
    let all = own.chain(found.iter().map(|it| &it.config.labels));
    let opts_out = |(key, opt_out): &(&str, bool)| {
        let text = all.clone().find_map(|labels| labels.get(&format!("{WATCHTOWER}{key}")));
        text.and_then(|it| value::boolean(it).ok()) == Some(*opt_out)
    };
    let is_tag_loaded = || {
        let all = nodes::reachable(client).ok();
        all.is_none_or(|all| has_loaded_tag(all.iter().map(|node| &node.client), image))
    };
    if service.spec.deployment.never_pulls && !takes_loaded {
        Some("its pull_policy allows no pull")
    } else if OPT_OUTS.iter().any(opts_out) {
        Some("its label excludes it from Watchtower's updates")
    } else if label::FILE_IMAGE.get(labels).is_some_and(|name| name.contains('@'))
        || !has_tag(image)
    {
        Some("its image is pinned to a digest")
    } else if !takes_loaded && found.as_ref().is_some_and(is_loaded) && is_tag_loaded() {
        Some("its image was built or loaded; --loaded takes a newer one")
    } else if !image.contains('@') {
        Some("it has no digest to roll back to; 'up -d --pull always' records one")
    } else {
        None
    }
}

/// What the nodes have loaded under a service's tag.
pub(super) enum Loaded {
    None,
    Newer(Box<ServiceSpec>),
    /// This node has another image, which is not known to be newer.
    Older,
}

/// Lets the manager choose as it does for `up`.
pub(super) fn newer_loaded(client: &Client, spec: &ServiceSpec) -> Result<Loaded, CliError> {
    let path = "/skep/services/check?imageLookup=skipped&presentImage=loaded";
    let checked = client.post_json::<ServiceCheck>(path, spec)?.spec;
    if image_of(&checked) == image_of(spec) {
        let own = stored_variants(client, strip_digest(image_of(spec)));
        let is_unused = own.is_some_and(|own| {
            let digests = own.manifests.iter().map(|it| &it.digest).chain([&own.digest]);
            digests.into_iter().all(|digest| !image_of(spec).ends_with(digest))
        });
        return Ok(if is_unused { Loaded::Older } else { Loaded::None });
    }
    let mut new = spec.clone();
    copy_pin(&mut new.task_template, &checked.task_template);
    Ok(Loaded::Newer(Box::new(new)))
}

/// The registry's image for each tag. Services with one tag get one digest, even if it moves meanwhile.
#[derive(Default)]
pub(super) struct Lookups(BTreeMap<String, Option<TaskSpec>>);

impl Lookups {
    /// `spec` with the digest that its tag has now. `None` if the lookup has failed.
    pub(super) fn newest(
        &mut self,
        spec: &ServiceSpec,
        ctx: &mut Context,
    ) -> Result<Option<ServiceSpec>, CliError> {
        let (tag, mut new) = (strip_digest(image_of(spec)), spec.clone());
        if !self.0.contains_key(tag) {
            let login = registry_auth::header_or_warn(ctx, tag)?;
            tag.clone_into(&mut container(&mut new).image);
            let wait = Some(RegistryWait::Always);
            let lookup = pin_with_wait(ctx, &mut new.task_template, wait, login.as_deref())?;
            let is_found = lookup == Lookup::Done;
            self.0.insert(tag.to_owned(), is_found.then(|| new.task_template.clone()));
        }
        Ok(self.0[tag].as_ref().map(|pinned| {
            copy_pin(&mut new.task_template, pinned);
            new
        }))
    }

    pub(super) fn mark_failed(&mut self, spec: &ServiceSpec) {
        self.0.insert(strip_digest(image_of(spec)).to_owned(), None);
    }

    pub(super) fn failed(&self) -> Vec<String> {
        self.0.iter().filter(|it| it.1.is_none()).map(|it| it.0.clone()).collect()
    }
}

/// Pulls by digest on the nodes of the services, so that the update needs no registry once it has
/// begun. This manager pulls for a node that cannot, such as a worker without the stored login.
pub(super) fn pull(
    changes: &[Change],
    before: &Snapshot,
    ctx: &mut Context,
) -> Result<(), CliError> {
    // An image without a digest is the built-in one, or each node's own.
    for change in changes.iter().filter(|it| it.has_new_image() && image_of(&it.new).contains('@'))
    {
        let (image, manager) = (image_of(&change.new), ctx.client.clone());
        // The nodes fetch a loaded image from this one. A pull would first wait for a registry.
        if has_loaded_tag([&manager].into_iter(), image) && inspect(&manager, image).is_some() {
            continue;
        }
        // An earlier revision may have loaded the image on another node.
        let has_loaded = |node: &Client| inspect(node, image).as_ref().is_some_and(is_loaded);
        if change.scope != Scope::Image
            && nodes::reachable(&manager)?.iter().any(|node| has_loaded(&node.client))
        {
            continue;
        }
        ctx.print_step(&format!("Pulling {} for service {}", strip_digest(image), change.name()))?;
        let key = key_of(&change.new);
        let ctx = &mut ctx.for_pull(vec![key.to_owned()]);
        let nodes = nodes_of(&change.id, before);
        if nodes.is_empty()
            || nodes.iter().any(|node| pull_pinned(&manager.on_node(node), image, ctx).is_err())
        {
            pull_pinned(&manager, image, ctx).map_err(|error| {
                plain(
                    error
                        .problem()
                        .prefixed(format!("cannot pull {image}, so nothing was updated: ")),
                )
            })?;
        }
        live_view::set(key, Mark::Working, "Pulled");
    }
    Ok(())
}

/// Pulls the previous images that no node has any more, as after `image prune --all`.
pub(super) fn pull_previous(halted: &RolloutStatus, ctx: &mut Context) -> Result<(), CliError> {
    let (nodes, manager) = (nodes::reachable(&ctx.client)?, ctx.client.clone());
    for image in halted
        .written()
        .map(|change| change.previous_image.as_str())
        .filter(|image| image.contains('@'))
    {
        if nodes.iter().all(|node| inspect(&node.client, image).is_none()) {
            pull_pinned(&manager, image, ctx).map_err(|error| {
                plain(
                    error
                        .problem()
                        .prefixed(format!("no node has {image}, and its pull has failed: ")),
                )
            })?;
        }
    }
    Ok(())
}

/// The IDs of the nodes on which the service with this ID runs or has completed.
fn nodes_of<'a>(service: &'a str, snapshot: &'a Snapshot) -> BTreeSet<&'a str> {
    let tasks = snapshot.tasks_of(service).filter(|task| !task.node_id.is_empty());
    let tasks = tasks.filter(|task| !task.has_ended() || task.verdict == Verdict::Completed);
    tasks.map(|task| task.node_id.as_str()).collect()
}
