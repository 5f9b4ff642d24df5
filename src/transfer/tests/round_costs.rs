//! Checks what a round costs: its pause, and the writes of the standby.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use skep_base::rng::Rng;

use super::mutate::random_bytes;
use super::rounds::Pair;
use super::snapshot::without_holes;

/// A pair whose file counts as recently written, so that each round needs a pause.
fn with_hot_file(name: &str, bytes: usize) -> Pair {
    let mut pair = Pair::new(name);
    fs::write(pair.trees.source.join("db"), vec![1; bytes]).unwrap();
    pair.write_time = 50_000_000;
    pair
}

#[test]
fn a_pause_that_cannot_finish_does_not_begin_and_the_advised_limit_suffices() {
    let mut pair = with_hot_file("rounds-hopeless", 16 << 20);
    pair.pause_max = Duration::from_micros(20);
    let error =
        pair.round_with(&|_| Err("the writers were paused".to_owned())).unwrap_err().to_string();
    assert!(error.starts_with("a pause would take about"), "{error}");
    let seconds = error.rsplit_once(" to ").and_then(|it| it.1.strip_suffix('s')).expect(&error);
    pair.pause_max = Duration::from_secs(seconds.parse().unwrap());
    assert!(pair.round().unwrap());
}

#[test]
fn the_time_that_writers_need_to_stop_does_not_count_against_the_pause() {
    let mut pair = with_hot_file("rounds-slow-freeze", 100);
    pair.pause_max = Duration::from_secs(1);
    pair.round_with(&|work| {
        std::thread::sleep(Duration::from_millis(1_100));
        work();
        Ok(())
    })
    .unwrap();
    assert!(pair.replica().state.summary.pause.as_std() > pair.pause_max);
}

#[test]
fn a_compact_log_has_only_the_differing_sectors_and_compresses_them() {
    let mut pair = Pair::new("rounds-compact");
    let [db, text] = ["db", "text"].map(|it| pair.trees.source.join(it));
    fs::write(&db, random_bytes(&mut Rng::from_entropy([1; 32]), 1 << 20)).unwrap();
    fs::write(&text, "row ".repeat(200_000)).unwrap();
    let before = without_holes(&pair.trees.source);
    pair.round().unwrap();
    assert!(pair.sent < 1_400_000, "the text is sent compressed: {}", pair.sent);
    let file = File::options().write(true).open(db).unwrap();
    (0..64).for_each(|block| file.write_all_at(b"new", block * 16_384 + 9_000).unwrap());
    fs::remove_file(text).unwrap();
    pair.round().unwrap();
    let bytes = pair.replica().state.points[0].bytes;
    assert!(bytes < 64 << 10, "the log has {bytes} bytes");
    assert_eq!(pair.restored(1), before);
}
