//! What the dispatcher sends of secrets, configs and registry credentials, and to whom.

use skep_base::id::{ConfigId, NodeId, SecretId};
use skep_model::entry::Change;
use skep_model::fixture as sample;
use skep_model::object::Object;
use skep_model::payload::{Config, SECRET_BYTES_MAX, Secret};
use skep_model::protocol::delivery::{Delivery, Key};
use skep_model::resource::Resource;
use skep_model::security::registry_auth;
use skep_model::security::unlock_key;
use skep_model::security::unlock_key::{Autolock, UnlockKey};
use skep_model::task::{Task, TaskState};

use crate::fixture;
use crate::manager::dispatch::Dispatch;
use crate::manager::io::Output;
use crate::manager::report::Reports;
use crate::store::Store;

const NODE: NodeId = NodeId::new(1);

struct Leader {
    store: Store,
    dispatch: Dispatch,
}

impl Leader {
    fn new(objects: Vec<Object>) -> Self {
        let mut dispatch = Dispatch::default();
        dispatch.join(NODE, 0, skep_base::encoding::FEATURE_LEVEL);
        Self { store: fixture::store(objects), dispatch }
    }

    fn flush(&mut self) -> Option<Delivery> {
        let mut out = Vec::new();
        self.dispatch.flush(&self.store, &Reports::default(), 1, &mut out);
        let Output::Assign { assignments, .. } = out.pop()? else { unreachable!() };
        Some(assignments.delivery)
    }

    fn commit(&mut self, change: Change) -> Option<Delivery> {
        let mut entry = sample::entry(sample::objects());
        entry.request = crate::store::INTERNAL_REQUEST;
        (entry.preconditions, entry.changes) = (Vec::new(), vec![change]);
        let applied = self.store.apply(self.store.index() + 1, &entry);
        applied.effects.iter().for_each(|effect| self.dispatch.on_commit(effect));
        self.flush()
    }

    fn request(&mut self, ids: &[u128]) -> (Vec<Key>, Vec<Key>) {
        self.dispatch.request(NODE, keys(ids));
        let delivery = self.flush().unwrap();
        (delivery.files.into_keys().collect(), delivery.denied)
    }
}

fn keys(ids: &[u128]) -> Vec<Key> {
    ids.iter().map(|id| Key::Secret(SecretId::new(*id))).collect()
}

fn task(id: u128, node: NodeId, image: &str, secrets: &[u128]) -> Task {
    let mut task = fixture::task(id, 1);
    (task.node, task.status.state) = (Some(node), TaskState::Assigned);
    task.spec.container.image = image.to_owned();
    task.spec.container.secrets = secrets.iter().map(|id| fixture::secret_ref(*id)).collect();
    task
}

fn secret(id: u128, bytes: usize) -> Object {
    let (id, name, data) = (SecretId::new(id), format!("s{id}"), vec![b'x'; bytes]);
    let (meta, labels) = Default::default();
    Object::Secret(Box::new(Secret {
        id,
        meta,
        name,
        annotations: skep_model::payload::Annotations { labels, ..<_>::default() },
        data,
        templating: false,
        as_written: Default::default(),
    }))
}

fn resource(id: u128, kind: &str, name: &str, payload: &[u8]) -> Object {
    let (kind, name, payload) = (kind.to_owned(), name.to_owned(), payload.to_vec());
    let (id, (meta, labels)) = (skep_base::id::ResourceId::new(id), Default::default());
    Object::Resource(Box::new(Resource { id, meta, kind, name, labels, payload }))
}

#[test]
fn a_node_gets_only_the_secrets_of_its_unfinished_tasks_in_bounded_responses() {
    let stopped = Task { desired: TaskState::Shutdown, ..task(3, NODE, "app", &[5]) };
    let tasks =
        [task(1, NODE, "app", &[1, 2, 3, 6]), task(2, NodeId::new(2), "app", &[4]), stopped];
    let secrets = (1..=5).map(|id| secret(id, SECRET_BYTES_MAX - 1));
    let mut leader = Leader::new(secrets.chain(tasks.map(|it| Object::Task(it.into()))).collect());
    assert_eq!(leader.flush(), Some(Delivery::default()), "nothing is sent unrequested");
    assert_eq!(leader.request(&[1, 2, 3]), (keys(&[1, 2]), vec![]));
    assert_eq!(leader.request(&[3, 4, 5, 6]), (keys(&[3]), keys(&[4, 5, 6])));
    assert_eq!(leader.flush(), None);
}

#[test]
fn credentials_and_autolock_are_pushed_when_they_change() {
    let login = |id, repository, token| resource(id, registry_auth::KIND, repository, token);
    let put = |task: Task| Change::Put(Object::Task(task.into()));
    let tokens = |delivery: Option<Delivery>| {
        let credentials = delivery.unwrap().credentials?.into_values();
        Some(credentials.map(|it| String::from_utf8(it.data.to_vec()).unwrap()).collect::<String>())
    };
    let objects = vec![login(1, "example.org/a", b"one"), login(2, "example.org/b", b"other")];
    let mut leader = Leader::new(objects);
    assert_eq!(tokens(leader.flush()), None);
    let first = task(1, NODE, "example.org/a:1", &[]);
    assert_eq!(tokens(leader.commit(put(first.clone()))).unwrap(), "one", "with the task");
    let mut second = task(2, NODE, "example.org/a:2", &[]);
    assert_eq!(tokens(leader.commit(put(second.clone()))), None, "once");
    assert_eq!(leader.commit(Change::Put(login(2, "example.org/b", b"new"))), None);
    let changed = login(1, "example.org/a", b"two");
    assert_eq!(tokens(leader.commit(Change::Put(changed.clone()))).unwrap(), "two");
    assert_eq!(tokens(leader.commit(Change::Remove(changed.id()))).unwrap(), "");
    assert_eq!(tokens(leader.commit(Change::Put(changed))).unwrap(), "two");
    assert_eq!(tokens(leader.commit(put(Task { desired: TaskState::Shutdown, ..first }))), None);
    second.desired = TaskState::Complete;
    assert_eq!(tokens(leader.commit(put(second.clone()))), None);
    second.status.state = TaskState::Complete;
    assert_eq!(tokens(leader.commit(put(second))).unwrap(), "", "the job is done");

    for key in [Some(UnlockKey([1; 32])), None] {
        let (on, payload) = (key.is_some(), Autolock { key }.encode().unwrap());
        let lock = resource(3, unlock_key::RESOURCE_KIND, unlock_key::RESOURCE_NAME, &payload);
        assert_eq!(leader.commit(Change::Put(lock)).unwrap().autolock, on);
    }
}

#[test]
fn references_must_exist_and_fit_into_memory() {
    let (id, name, data) = (ConfigId::new(1), "c1".to_owned(), vec![b'x'; 1_000_000]);
    let (meta, labels) = Default::default();
    let config = Config {
        id,
        meta,
        name,
        annotations: skep_model::payload::Annotations { labels, ..<_>::default() },
        data,
        templating: false,
        as_written: Default::default(),
    };
    assert!(format!("{config:?}").len() < 100, "Debug omits the data");
    let store = fixture::store(vec![secret(1, 1), Object::Config(config.into())]);
    let check = |secrets: &[u128], configs: Vec<u128>| {
        let mut container = task(1, NODE, "app", secrets).spec.container;
        container.configs = configs.into_iter().map(fixture::config_ref).collect();
        store.check_files(&container).err().unwrap_or_default().to_string()
    };
    assert_eq!(check(&[1], vec![1; 134]), "");
    assert_eq!(check(&[3, 1, 2], vec![]), "secrets not found: s2, s3");
    assert_eq!(check(&[1], vec![2]), "config not found: c2");
    assert!(check(&[], vec![1; 135]).contains("have 135000000 bytes, and the limit is"));
}

#[test]
fn targets_must_be_distinct_files_inside_the_container() {
    let invalid = "malformed file secret reference, invalid target file name provided";
    for (secret, config, expected) in [
        ("a/b", "a/b", ""),
        ("/etc/key", "etc/key.d/x", ""),
        ("", "c", invalid),
        ("/", "c", invalid),
        ("dir/", "c", invalid),
        ("../../etc/passwd", "c", invalid),
        ("a\0b", "c", invalid),
        ("s", "/../c", "malformed file config reference"),
        ("s", "/run//secrets/./s", "references 's1' and 'c1' have a conflicting target"),
        ("s", "/run", "'/run' cannot be both a file and a directory"),
        ("/data", "c", "duplicate mount point: /data"),
    ] {
        let mut spec = fixture::spec("web", "app", 1);
        let container = &mut spec.task.container;
        container.mounts.push(fixture::volume("data", &[]));
        container.mounts[0].target = "/data/".to_owned();
        container.secrets.push(fixture::secret_ref(1));
        container.configs.push(fixture::config_ref(1));
        (container.secrets[0].file, container.configs[0].file) = (secret.into(), config.into());
        let error = spec.validate().err().map(|it| it.0).unwrap_or_default();
        assert!(
            error.contains(expected) && error.is_empty() == expected.is_empty(),
            "{secret}: {error}"
        );
    }
}
