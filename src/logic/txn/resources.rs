//! Writes and removes resources, whose payloads the store does not interpret.

use skep_base::id::ResourceId;
use skep_base::rng::Rng;
use skep_model::entry::{Change, Precondition};
use skep_model::object::{Meta, Object, ObjectId};
use skep_model::resource::{PAYLOAD_BYTES_MAX, Resource};
use skep_model::service::Labels;

use super::{Txn, TxnResult, check_version, not_found};
use crate::command::CommandError;
use crate::store::Store;

/// Creates or replaces a resource. Without `version`, the last write wins. With the version 0, the
/// resource must not exist.
pub(crate) fn set(
    store: &Store,
    rng: &mut Rng,
    (kind, name): (String, String),
    version: Option<u64>,
    payload: Vec<u8>,
) -> TxnResult {
    if payload.len() > PAYLOAD_BYTES_MAX {
        let size = payload.len();
        let text =
            format!("resource of {size} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes");
        return Err(CommandError::Invalid(text.into()));
    }
    let old = store.resource_named(&kind, &name);
    let mut preconditions = Vec::new();
    match (version, old) {
        (None, _) | (Some(0), None) => {}
        (Some(_), None) => return Err(CommandError::OutOfSequence),
        (Some(version), Some(old)) => {
            check_version(old.meta.version, version)?;
            preconditions.push(Precondition::Version(ObjectId::Resource(old.id), version));
        }
    }
    let resource = match old {
        Some(old) => Resource { payload, ..old.as_ref().clone() },
        None => {
            let id = ResourceId::new(rng.next_u128());
            Resource { id, meta: Meta::default(), kind, name, labels: Labels::new(), payload }
        }
    };
    Ok(Txn { preconditions, changes: vec![Change::Put(Object::Resource(Box::new(resource)))] })
}

pub(crate) fn remove(store: &Store, id: ResourceId) -> TxnResult {
    let old = store.resource(id).ok_or_else(|| not_found("resource", &id))?;
    Ok(Txn::remove(ObjectId::Resource(id), old.meta.version))
}

#[cfg(test)]
mod tests {
    use skep_base::id::RequestId;
    use skep_base::time::Wall;
    use skep_model::entry::Entry;

    use super::*;

    #[test]
    fn a_replacement_needs_the_current_version() {
        let (mut store, mut rng) = (Store::default(), Rng::new(1));
        // The version and the payload after the write.
        let mut replace = |version, payload| {
            let name = ("trust".to_owned(), "cluster".to_owned());
            let Txn { preconditions, changes } =
                set(&store, &mut rng, name, Some(version), vec![payload])?;
            let index = store.index() + 1;
            let request = RequestId::new(index.into());
            store.apply(index, &Entry { request, time: Wall(1), preconditions, changes });
            let stored = store.resource_named("trust", "cluster").unwrap();
            Ok((stored.meta.version, stored.payload[0]))
        };
        let stale = Err(CommandError::OutOfSequence);
        assert_eq!(replace(1, 10), stale, "no such resource");
        assert_eq!(replace(0, 10), Ok((1, 10)));
        assert_eq!(replace(0, 11), stale, "a second creation");
        assert_eq!(replace(1, 12), Ok((2, 12)));
        assert_eq!(replace(1, 13), stale);
        assert_eq!(replace(2, 13), Ok((3, 13)));
    }
}
