//! Compares the collections with the standard ones on seeded random operations.

use std::collections as reference;
use std::fmt::Debug;
use std::ops::Bound;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{BTreeMap, BTreeSet};
use crate::rng::Rng;

type Maps = (BTreeMap<u64, u64>, reference::BTreeMap<u64, u64>);

/// Evaluates an expression on both halves of a pair and compares the results.
macro_rules! same {
    ($pair:ident, |$it:pat_param| $operation:expr) => {
        assert_eq!(
            {
                let $it = &mut $pair.0;
                $operation
            },
            {
                let $it = &mut $pair.1;
                $operation
            }
        )
    };
}

fn point_operation(maps: &mut Maps, rng: &mut Rng, key: u64, is_growing: bool) {
    let value = rng.below(1000);
    match rng.below(8) {
        0..3 if is_growing => same!(maps, |it| it.insert(key, value)),
        0..3 => same!(maps, |it| it.pop_first()),
        3 => same!(maps, |map| map.entry(key).and_modify(|stored| *stored += 1).or_insert(value)),
        4 => same!(maps, |it| it.remove(&key)),
        5 => same!(maps, |it| it.get_mut(&key)),
        6 => same!(maps, |it| (it.get(&key), it.first_key_value(), it.last_key_value())),
        _ => {
            let range = (bound(rng, key), bound(rng, key + 1 + value % 50));
            same!(maps, |it| (it.range(range).nth(2), it.range(range).next_back()));
        }
    }
}

fn bound(rng: &mut Rng, key: u64) -> Bound<u64> {
    match rng.below(3) {
        0 => Bound::Included(key),
        1 => Bound::Excluded(key),
        _ => Bound::Unbounded,
    }
}

fn bulk_operation(maps: &mut Maps, rng: &mut Rng, key: u64) {
    same!(maps, |it| Vec::from_iter(it.keys().zip(it.values().rev())));
    same!(maps, |it| Vec::from_iter(it.clone()));
    match rng.below(8) {
        0 => same!(maps, |it| Vec::from_iter(it.iter_mut())),
        1 => same!(maps, |map| Vec::from_iter(map.extract_if(.., |_, value| *value < 50))),
        2 => same!(maps, |map| {
            map.retain(|_, value| *value < 950);
            map.len()
        }),
        3 => same!(maps, |it| {
            let mut tail = it.split_off(&key);
            let len = tail.len();
            it.append(&mut tail);
            (len, tail.len())
        }),
        _ => {}
    }
}

#[test]
fn map_matches_std_and_stays_balanced() {
    let mut max_height = 0;
    for (seed, keys) in (0..24).zip([10, 40, 300, 3000].into_iter().cycle()) {
        println!("seed {seed}");
        let (mut rng, mut maps) = (Rng::new(seed), Maps::default());
        for step in 0..8 * keys {
            let key = rng.below(keys);
            point_operation(&mut maps, &mut rng, key, step < 4 * keys);
            if rng.one_in(keys / 4) {
                max_height = max_height.max(maps.0.index.checked_height());
                bulk_operation(&mut maps, &mut rng, key);
            }
        }
        assert!(maps.0.entries.capacity() < 100, "a drained map frees its memory");
    }
    assert_eq!(max_height, 3);
}

#[test]
fn set_operations_match_std() {
    for seed in 0..300 {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let [a, b] =
            [(); 2].map(|()| Vec::from_iter((0..rng.below(60)).map(|_| rng.below(1 + seed))));
        let mut sets = (
            [a.clone(), b.clone()].map(BTreeSet::from_iter),
            [a, b].map(reference::BTreeSet::from_iter),
        );
        same!(sets, |[a, b]| Vec::from_iter(a.union(b)));
        same!(sets, |[a, b]| Vec::from_iter(a.intersection(b)));
        same!(sets, |[a, b]| Vec::from_iter(a.difference(b)));
        same!(sets, |[a, b]| Vec::from_iter(a.symmetric_difference(b)));
        same!(sets, |[a, b]| (a.is_subset(b), a.is_disjoint(b), a == b, a < b, Ord::cmp(a, b)));
    }
}

#[test]
fn encodings_and_errors_match_std() {
    fn encode<T: Serialize + DeserializeOwned + Debug>(json: &str) -> String {
        match serde_json::from_str::<T>(json) {
            Ok(it) => format!("{:?}", (&it, postcard::to_vec(&it), serde_json::to_string(&it))),
            Err(error) => error.to_string(),
        }
    }
    for json in ["{}", "[]", "null", r#"{"2":1,"1":2,"2":3}"#, "[3,1,3,2]"] {
        assert_eq!(encode::<BTreeMap<u8, u8>>(json), encode::<reference::BTreeMap<u8, u8>>(json));
        assert_eq!(encode::<BTreeSet<u8>>(json), encode::<reference::BTreeSet<u8>>(json));
    }
}
