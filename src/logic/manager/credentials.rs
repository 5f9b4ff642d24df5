//! Removes registry credentials together with the last service that uses them.

use std::collections::BTreeSet;

use skep_base::time::Wall;
use skep_model::entry::{Change, ENTRY_CHANGES_MAX};
use skep_model::object::ObjectId;
use skep_model::security::registry_auth::{KIND, used_by};
use skep_model::service::Service;

use crate::store::Store;

/// Credentials are written before their service, so new ones are not collected for this long.
const GRACE_MICROS: u64 = 60_000_000;

/// Removes the credentials that no service uses once `old` is replaced by `new`, or is removed.
/// This includes those left by an automatic rollback or an interrupted request.
pub(super) fn remove_unused(
    store: &Store,
    now: Wall,
    old: Option<&Service>,
    new: Option<&Service>,
) -> Vec<Change> {
    let mut stored = store.resources().filter(|it| it.kind == KIND).peekable();
    // A rollout may write any service next, with a new or a previous image.
    if stored.peek().is_none() || store.running_rollouts().next().is_some() {
        return Vec::new();
    }
    let others =
        store.services().map(AsRef::as_ref).filter(|it| old.is_none_or(|old| it.id != old.id));
    let used: BTreeSet<String> = others.chain(new).flat_map(used_by).collect();
    let released: Vec<String> = old.into_iter().flat_map(used_by).collect();
    stored
        .filter(|it| !used.contains(&it.name))
        .filter(|it| {
            released.contains(&it.name) || now.0.abs_diff(it.meta.updated.0) > GRACE_MICROS
        })
        .take(ENTRY_CHANGES_MAX - 1)
        .map(|it| Change::Remove(ObjectId::Resource(it.id)))
        .collect()
}

#[cfg(test)]
mod tests {
    use skep_base::id::{RequestId, ResourceId};
    use skep_model::entry::Entry;
    use skep_model::object::{Meta, Object};
    use skep_model::resource::Resource;
    use skep_model::service::Labels;

    use super::*;
    use crate::fixture;

    fn service(id: u128, image: &str, previous: Option<&str>) -> Service {
        let spec = |image: &str| {
            let mut spec = fixture::service(id, &format!("s{id}")).spec;
            spec.task.container.image = format!("r.lan/{image}:1");
            spec
        };
        let previous_spec = previous.map(|image| Box::new(spec(image)));
        Service { spec: spec(image), previous_spec, ..fixture::service(id, "s") }
    }

    #[test]
    fn credentials_are_removed_with_their_last_user() {
        let old = service(1, "a", Some("b"));
        let names = ["a", "b", "shared", "orphan"];
        let credentials = (0..).zip(names).map(|(id, name)| {
            Object::Resource(Box::new(Resource {
                id: ResourceId::new(id),
                meta: Meta::default(),
                kind: KIND.to_owned(),
                name: format!("r.lan/{name}"),
                labels: Labels::new(),
                payload: Vec::new(),
            }))
        });
        let services = [old.clone(), service(2, "other", Some("shared"))];
        let objects = credentials.chain(services.map(|it| Object::Service(Box::new(it))));
        let changes = objects.map(Change::Put).collect();
        let (request, preconditions) = (RequestId::new(1), Vec::new());
        let mut store = Store::default();
        store.apply(1, &Entry { request, time: Wall(0), preconditions, changes });
        for (new, now, removed) in [
            (Some(old.clone()), 1, &[][..]),
            (Some(service(1, "c", Some("a"))), 1, &[1]),
            (None, 1, &[0, 1]),
            (Some(old.clone()), GRACE_MICROS + 1, &[3]),
        ] {
            let remove = |id: &u128| Change::Remove(ObjectId::Resource(ResourceId::new(*id)));
            let expected: Vec<_> = removed.iter().map(remove).collect();
            assert_eq!(remove_unused(&store, Wall(now), Some(&old), new.as_ref()), expected);
        }
    }
}
