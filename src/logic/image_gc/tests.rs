//! Plans for small stores, and a manager's responses.

use std::sync::Arc;

use skep_base::id::NodeId;
use skep_base::time::Wall;
use skep_model::image::collection::ImageNames;
use skep_model::image::inventory::{HeldImage, Inventory};
use skep_model::node::Platform;
use skep_model::task::TaskState;

use super::*;
use crate::fixture;
use crate::view::View;

fn digest(letter: char) -> Digest {
    Digest([u8::try_from(letter).unwrap(); 32])
}

fn letters(ids: impl IntoIterator<Item = Digest>) -> String {
    ids.into_iter().map(|id| char::from(id.0[0])).collect()
}

/// The image `a` has the root `A` and the tag `app:a`.
fn names(letter: char, loaded: bool) -> ImageNames {
    let roots = [digest(letter.to_ascii_uppercase())].into();
    let tags = [format!("docker.io/library/app:{letter}")].into();
    ImageNames { id: digest(letter), roots, tags, loaded }
}

/// Each image is `LETTER MINUTES_IDLE FLAG…` and has one layer of 50 bytes.
fn parse(store: &str) -> (Vec<LocalImage>, BTreeMap<Digest, TaskUse>, ImageUses) {
    let (mut images, mut task_uses, mut uses) = (Vec::new(), BTreeMap::new(), ImageUses::default());
    for text in store.split(", ") {
        let words: Vec<&str> = text.split(' ').collect();
        let (letter, has) = (words[0].parse().unwrap(), |flag| words.contains(&flag));
        let id = digest(letter);
        images.push(LocalImage {
            repositories: [if has("other") { "other" } else { "app" }.to_owned()].into(),
            is_requested: has("requested"),
            names: names(letter, has("loaded")),
            layers: vec![(if has("shared") { digest('0') } else { id }, 50)],
            idle: Duration::from_secs(60 * words[1].parse::<u64>().unwrap()),
            is_pinned: has("pinned"),
        });
        task_uses.extend(has("history").then_some((id, TaskUse::History)));
        task_uses.extend(has("recent").then_some((id, TaskUse::Recent)));
        task_uses.extend(has("active").then_some((id, TaskUse::Active)));
        uses.referenced.extend(has("referenced").then_some(id));
        uses.copied.extend(has("copied").then_some(id));
    }
    (images, task_uses, uses)
}

#[test]
fn only_a_pulled_image_that_nothing_needs_is_superseded() {
    for (store, expected) in [
        ("a 3, b 2 history, c 1", "ab"),
        ("a 3, b 2 other", ""),
        ("a 3 loaded, b 3 pinned, c 3 recent, d 3 active, t 3, z 1", ""),
        ("a 3 requested, b 2000 requested, c 1", "b"),
    ] {
        let (mut images, task_uses, _) = parse(store);
        images
            .iter_mut()
            .filter(|it| it.names.id != digest('t'))
            .for_each(|it| it.names.tags.clear());
        let found = superseded(&images, &task_uses);
        assert_eq!(letters(found.iter().map(|it| it.names.id)), expected, "{store}");
    }
}

/// Plans for a disk of 1000 bytes with a reserve of 100.
fn planned(free: u64, blocked_write: Option<u64>, has_manager: bool, store: &str) -> String {
    let (images, task_uses, uses) = parse(store);
    let plan = plan(&Situation {
        disk: DiskSpace { total: 1_000, free, reserve: 100 },
        blocked_write,
        images: &images,
        task_uses: &task_uses,
        cluster_uses: has_manager.then_some(&uses),
    });
    assert_eq!(plan.target, 300 + blocked_write.unwrap_or(0));
    format!("{} {:?}", letters(plan.remove), plan.kept)
}

#[test]
fn a_plan_removes_only_what_is_safe_and_least_recently_used_first() {
    let mixed = "a 20 history, b 30 recent, c 40 loaded copied, d 50";
    let new = "a 1, b 2 history, c 3 loaded copied, d 4 loaded copied history";
    for (free, blocked_write, has_manager, store, expected) in [
        (200, None, true, "a 20", " {}"),
        (199, None, true, "a 20, b 90, c 30", "bca {}"),
        (250, Some(151), true, "a 20", "a {}"),
        (150, None, true, "a 20 active, b 20 pinned, c 20", "c {InUse: 2}"),
        (0, Some(0), true, "a 20 referenced, b 20 loaded", " {Referenced: 1, LastCopy: 1}"),
        (150, None, true, "a 20 loaded copied referenced", " {Referenced: 1}"),
        (150, None, true, mixed, "dcba {}"),
        (100, Some(1), false, mixed, "da {NoManager: 2}"),
        (150, None, false, mixed, " {NoManager: 4}"),
        (150, None, true, new, "db {New: 2}"),
        (100, Some(1), true, new, "dba {New: 1}"),
        (150, None, true, "a 20 shared active, b 20 shared, c 20", "c {InUse: 1, Useless: 1}"),
        (10, Some(10), true, "a 20, b 30", "ba {}"),
        (10, Some(11), true, "a 20, b 30", " {Useless: 2}"),
        (10, Some(10), true, "a 20 shared, b 30 shared", " {Useless: 2}"),
    ] {
        let actual = planned(free, blocked_write, has_manager, store);
        assert_eq!(actual, expected, "{free} free, {blocked_write:?}, {has_manager}: {store}");
    }
    let large = |free| DiskSpace { total: 1 << 40, free, reserve: 0 };
    assert!(is_under_pressure(large((2 << 30) - 1)) && !is_under_pressure(large(2 << 30)));
}

#[test]
fn only_old_stopped_tasks_release_their_images() {
    use TaskState::{Failed, Running, Shutdown};
    use TaskUse::{Active, History, Recent};
    let tasks = [
        (1, 'a', Shutdown, Running),
        (1, 'b', Shutdown, Shutdown),
        (1, 'c', Shutdown, Shutdown),
        (2, 'd', Running, Failed),
        (1, 'e', Shutdown, Failed),
        (1, 'e', Running, Running),
    ];
    let tasks = tasks.into_iter().zip(1..).map(|((service, image, desired, state), created)| {
        let mut task = Task { desired, ..fixture::task(created.into(), service) };
        (task.status.state, task.meta.created) = (state, Wall(created));
        (task, digest(image))
    });
    let uses: Vec<_> = task_uses(&tasks.collect::<Vec<_>>()).into_values().collect();
    assert_eq!(uses, [Active, History, Recent, Active, Active]);
}

#[test]
fn specs_refer_to_images_by_root_tag_or_id() {
    let service = |current: String, previous: String| {
        let mut service = fixture::service(1, "web");
        service.spec = fixture::spec("web", &current, 0);
        service.previous_spec = Some(Box::new(fixture::spec("web", &previous, 0)));
        Arc::new(service)
    };
    let services = vec![
        service(format!("app:e@{}", digest('A')), "app:b".to_owned()),
        service(digest('c').to_string(), digest('d').hex()),
    ];
    let images: Vec<_> = "abcdef".chars().map(|letter| names(letter, false)).collect();
    assert_eq!(
        letters(cluster::referenced(&View { services, ..View::default() }, &images)),
        "abcd"
    );
}

#[test]
fn a_loaded_image_needs_a_complete_copy_of_a_higher_rank() {
    let platform = |arch: &&str| Platform { arch: (*arch).to_owned(), ..Platform::default() };
    let held = |letter: char, architectures: &[&str], is_tagged: bool| HeldImage {
        digest: digest(letter.to_ascii_uppercase()),
        tags: names(letter, true).tags.into_iter().filter(|_| is_tagged).collect(),
        platforms: architectures.iter().map(platform).collect(),
        bytes: 1,
        loaded: true,
        original: true,
        created: None,
    };
    let both = ["amd64", "arm64"];
    let inventories = [
        (1, vec![held('b', &both, true)]),
        (4, vec![HeldImage { original: false, ..held('b', &both, true) }]),
        (5, vec![HeldImage { loaded: false, ..held('e', &both, true) }]),
        (2, "abcde".chars().map(|letter| held(letter, &both, true)).collect()),
        (3, vec![held('a', &both, true), held('c', &["arm64"], true), held('d', &both, false)]),
    ];
    let inventories = BTreeMap::from(
        inventories.map(|(node, images)| (NodeId::new(node), Inventory { images, free_bytes: 0 })),
    );
    let images: Vec<_> = "abcde".chars().map(|letter| names(letter, true)).collect();
    let copied = |node| letters(cluster::copied(NodeId::new(node), &images, &inventories));
    assert_eq!([0, 1, 2, 3, 4].map(copied), ["", "b", "a", "", "b"]);
}
