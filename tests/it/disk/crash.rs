//! The log under crashes, full disks and failed syncs, at every call that changes the disk.
//!
//! A script of random appends, snapshots, compactions and restarts runs against [`MemDisk`] and a
//! model. Recovery must keep every acknowledged write and contain nothing that was never written.

use std::collections::BTreeMap;
use std::path::Path;

use skep_base::encoding::wire::{Entry, HardState, LogRecord};
use skep_base::rng::Rng;
use skep_os::disk::{LogKey, Recovered, Wal};

use super::mem_disk::{Fault, MemDisk, Survival};

const DIR: &str = "/raft";

/// What the log holds, as the caller sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Model {
    hard_state: HardState,
    entries: BTreeMap<u64, Entry>,
    last: (u64, u64),
    /// Every snapshot that was saved; the last one is the newest.
    snapshots: Vec<(u64, u64)>,
}

impl Model {
    fn apply(&mut self, record: &LogRecord) {
        match record {
            LogRecord::Entry(entry) => {
                self.entries.split_off(&entry.index);
                self.entries.insert(entry.index, entry.clone());
                self.last = (entry.index, entry.term);
            }
            LogRecord::HardState(state) => self.hard_state = *state,
            LogRecord::SnapshotMark { .. }
            | LogRecord::Truncated { .. }
            | LogRecord::TruncationRepaired => {}
        }
    }

    fn save_snapshot(&mut self, position: (u64, u64)) {
        if self.entries.get(&position.0).is_none_or(|entry| entry.term != position.1) {
            self.entries.clear();
            self.last = position;
        }
        self.snapshots.push(position);
    }

    fn newest_snapshot(&self) -> (u64, u64) {
        self.snapshots.last().copied().unwrap_or_default()
    }

    /// Describes how `recovered` differs from this state, if it does.
    pub(super) fn difference(&self, recovered: &Recovered) -> Option<String> {
        let position = recovered.snapshot.as_ref().map_or((0, 0), |s| (s.index, s.term));
        if position != self.newest_snapshot() {
            return Some(format!("snapshot {position:?}, want {:?}", self.newest_snapshot()));
        }
        if let Some(snapshot) = &recovered.snapshot
            && snapshot.data != snapshot_data(position)
        {
            return Some(format!("snapshot {position:?} has the wrong data"));
        }
        self.difference_after(position, recovered)
    }

    /// The same, from a snapshot that need not be the newest.
    pub(super) fn difference_after(
        &self,
        position: (u64, u64),
        recovered: &Recovered,
    ) -> Option<String> {
        if recovered.hard_state != self.hard_state {
            return Some(format!("{:?}, want {:?}", recovered.hard_state, self.hard_state));
        }
        let want: Vec<&Entry> =
            self.entries.range(position.0 + 1..).map(|(_, entry)| entry).collect();
        if recovered.entries.iter().collect::<Vec<_>>() != want {
            let positions: Vec<_> = recovered.entries.iter().map(|e| (e.index, e.term)).collect();
            return Some(format!("entries {positions:?}, the last should be {:?}", self.last));
        }
        None
    }
}

/// Returns the contents of the snapshot at this index and term.
pub(super) fn snapshot_data(position: (u64, u64)) -> Vec<u8> {
    format!("the store at {position:?} ").repeat(20).into_bytes()
}

/// One operation on the log.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Append(Vec<LogRecord>),
    Snapshot((u64, u64)),
    Compact,
    Reopen,
}

/// Generates a random sequence of steps that is valid for a Raft member.
pub(super) fn script(seed: u64, steps: usize) -> Vec<Step> {
    let mut rng = Rng::new(seed);
    let mut model = Model::default();
    let mut script = Vec::new();
    while script.len() < steps {
        let step = match rng.below(12) {
            0 => Step::Reopen,
            1 => Step::Compact,
            2 => {
                // Either a local snapshot, or one from the leader that is ahead of the log.
                let index = model.newest_snapshot().0 + 1 + rng.below(6);
                let local_term = model.entries.get(&index).map(|entry| entry.term);
                let term = local_term.unwrap_or(model.last.1.max(1));
                if local_term.is_none() && index <= model.last.0 {
                    continue;
                }
                Step::Snapshot((index, term))
            }
            _ => Step::Append(batch(&model, &mut rng)),
        };
        match &step {
            Step::Append(records) => records.iter().for_each(|record| model.apply(record)),
            Step::Snapshot(position) => model.save_snapshot(*position),
            Step::Compact | Step::Reopen => {}
        }
        script.push(step);
    }
    script
}

fn batch(model: &Model, rng: &mut Rng) -> Vec<LogRecord> {
    let mut model = model.clone();
    let mut records = Vec::new();
    for _ in 0..=rng.below(3) {
        let record = if rng.one_in(4) {
            let term = model.hard_state.term.max(model.last.1) + rng.below(2);
            let vote = rng.one_in(2).then(|| skep_base::id::NodeId::new(rng.next_u128()));
            LogRecord::HardState(HardState { term, vote, commit: model.newest_snapshot().0 })
        } else {
            // Sometimes a newer leader replaces what was not committed.
            let floor = model.newest_snapshot().0;
            let back = if rng.one_in(6) { rng.below(model.last.0 - floor + 1) } else { 0 };
            let term = model.last.1.max(1) + u64::from(back > 0);
            let size = usize::try_from(rng.below(900)).unwrap();
            let data = vec![u8::try_from(rng.below(256)).unwrap(); size];
            LogRecord::Entry(Entry { term, index: model.last.0 - back + 1, data })
        };
        model.apply(&record);
        records.push(record);
    }
    records
}

pub(super) fn open(disk: &MemDisk) -> Result<(Wal<MemDisk>, Recovered), String> {
    Wal::open_on(disk.clone(), Path::new(DIR), &LogKey::new([9; 32])).map_err(|error| {
        let source = std::error::Error::source(&error).map(ToString::to_string);
        format!("{error}: {}", source.unwrap_or_default())
    })
}

/// Runs the script until the disk fails. Returns the states that recovery may find, newest last.
pub(super) fn run(disk: &MemDisk, script: &[Step]) -> Vec<Model> {
    let mut model = Model::default();
    let Ok((mut wal, _)) = open(disk) else { return vec![model] };
    for step in script {
        let mut next = model.clone();
        let result = match step {
            Step::Append(records) => {
                records.iter().for_each(|record| next.apply(record));
                wal.append(records)
            }
            Step::Snapshot(position) => {
                next.save_snapshot(*position);
                wal.save_snapshot(position.0, position.1, &snapshot_data(*position))
            }
            Step::Compact => wal.compact(model.newest_snapshot().0).map(|_removed| ()),
            Step::Reopen => {
                drop(wal);
                let Ok((opened, recovered)) = open(disk) else { return vec![model] };
                assert_eq!(model.difference(&recovered), None);
                wal = opened;
                Ok(())
            }
        };
        if result.is_err() {
            return vec![model, next];
        }
        model = next;
    }
    vec![model]
}

/// Recovers the log after a crash, checks it, appends to it and checks it again.
fn check_recovery(disk: &MemDisk, allowed: &[Model]) -> Result<(), String> {
    let (mut wal, recovered) = open(disk)?;
    let differences: Vec<_> = allowed.iter().map(|model| model.difference(&recovered)).collect();
    let Some(at) = differences.iter().position(Option::is_none) else {
        return Err(format!("the recovered state is not allowed: {differences:?}"));
    };
    let mut model = allowed[at].clone();
    let data = b"after the crash".to_vec();
    let (index, term) = (model.last.0 + 1, model.last.1.max(1));
    let record = LogRecord::Entry(Entry { term, index, data });
    model.apply(&record);
    wal.append(&[record]).map_err(|error| error.to_string())?;
    let (_, recovered) = open(disk)?;
    model.difference(&recovered).map_or(Ok(()), Err)
}

fn seeds(count: u64) -> std::ops::Range<u64> {
    match std::env::var("SEED") {
        Ok(seed) => {
            let seed = seed.parse().expect("SEED is a number");
            seed..seed + 1
        }
        Err(_unset) => 0..count,
    }
}

#[test]
fn a_crash_between_any_two_calls_loses_nothing_acknowledged() {
    let mut crashes = 0;
    for seed in seeds(4) {
        let script = script(seed, 40);
        let baseline = MemDisk::new(seed);
        run(&baseline, &script);
        for call in 0..=baseline.calls() {
            let disk = MemDisk::new(seed);
            disk.crash_at(call);
            let allowed = run(&disk, &script);
            for (number, unsynced) in
                [Survival::Nothing, Survival::All, Survival::Some, Survival::Some]
                    .into_iter()
                    .enumerate()
            {
                let survivor =
                    disk.survivor(unsynced, seed ^ call ^ u64::try_from(number).unwrap());
                if let Err(error) = check_recovery(&survivor, &allowed) {
                    panic!("SEED={seed}: stopped at call {call}, {unsynced:?} left: {error}");
                }
                crashes += 1;
            }
        }
    }
    println!("{crashes} crashes");
}

#[test]
fn a_killed_process_and_then_a_power_cut_lose_nothing() {
    for seed in seeds(4) {
        let script = script(seed, 30);
        let baseline = MemDisk::new(seed);
        run(&baseline, &script);
        for call in 0..baseline.calls() {
            let disk = MemDisk::new(seed);
            disk.crash_at(call);
            let allowed = run(&disk, &script);
            disk.resume();
            let (mut wal, recovered) = open(&disk).unwrap();
            let at = allowed.iter().position(|model| model.difference(&recovered).is_none());
            let mut model = allowed[at.expect("an allowed state")].clone();
            // Recovered state must survive a power cut, even if nothing was written since.
            let early = disk.survivor(Survival::Nothing, seed);
            if let Err(error) = check_recovery(&early, std::slice::from_ref(&model)) {
                panic!("SEED={seed}: killed at call {call}, served, power cut: {error}");
            }
            let (index, term) = (model.last.0 + 1, model.last.1.max(1));
            let record = LogRecord::Entry(Entry { term, index, data: vec![2; 50] });
            wal.append(std::slice::from_ref(&record)).unwrap();
            model.apply(&record);
            let late = disk.survivor(Survival::Nothing, seed);
            if let Err(error) = check_recovery(&late, &[model]) {
                panic!("SEED={seed}: killed at call {call}, written, power cut: {error}");
            }
        }
    }
}

#[test]
fn a_second_crash_while_starting_again_loses_nothing_either() {
    for seed in seeds(30) {
        let script = script(seed, 30);
        let mut rng = Rng::new(seed);
        let baseline = MemDisk::new(seed);
        run(&baseline, &script);
        let disk = MemDisk::new(seed);
        let call = rng.below(baseline.calls());
        disk.crash_at(call);
        let allowed = run(&disk, &script);
        let first = disk.survivor(Survival::Some, seed);
        // The restart writes one entry and stops somewhere on the way.
        for call in 0..10 {
            let restarted = first.survivor(Survival::All, seed);
            restarted.crash_at(call);
            let mut later = allowed.clone();
            if let Ok((mut wal, recovered)) = open(&restarted) {
                let at = allowed.iter().position(|model| model.difference(&recovered).is_none());
                let mut model = allowed[at.expect("an allowed state")].clone();
                later = vec![model.clone()];
                let (index, term) = (model.last.0 + 1, model.last.1.max(1));
                let record = LogRecord::Entry(Entry { term, index, data: vec![1; 700] });
                model.apply(&record);
                if wal.append(&[record]).is_ok() {
                    later.clear();
                }
                later.push(model);
            }
            let survivor = restarted.survivor(Survival::Some, seed ^ call);
            if let Err(error) = check_recovery(&survivor, &later) {
                panic!("SEED={seed}: stopped again at call {call}: {error}");
            }
        }
    }
}

#[test]
fn full_disk_rejects_writes_and_recovers() {
    for seed in seeds(4) {
        let script = script(seed, 30);
        let baseline = MemDisk::new(seed);
        run(&baseline, &script);
        for call in 0..baseline.calls() {
            let disk = MemDisk::new(seed);
            for full in call..call + 3 {
                disk.fail_at(full, Fault::Full);
            }
            let mut model = Model::default();
            let (mut wal, _) = open(&disk).unwrap();
            for step in &script {
                // Retry the rejected write until there is space.
                for attempt in 0.. {
                    assert!(attempt < 5, "SEED={seed}: still full, from call {call} on");
                    let result = match step {
                        Step::Append(records) => wal.append(records),
                        Step::Snapshot(at) => wal.save_snapshot(at.0, at.1, &snapshot_data(*at)),
                        Step::Compact => wal.compact(model.newest_snapshot().0).map(|_n| ()),
                        Step::Reopen => Ok(()),
                    };
                    match result {
                        Ok(()) => break,
                        Err(error) => assert!(error.is_full(), "SEED={seed}: {error}"),
                    }
                    let (_, recovered) = open(&disk.survivor(Survival::Some, call)).unwrap();
                    // Recovery may find a rejected snapshot, which only holds committed state.
                    let mut with_snapshot = model.clone();
                    if let Step::Snapshot(position) = step {
                        with_snapshot.save_snapshot(*position);
                    }
                    if let Some(error) = model.difference(&recovered)
                        && with_snapshot.difference(&recovered).is_some()
                    {
                        panic!("SEED={seed}: refused at call {call}: {error}");
                    }
                }
                match step {
                    Step::Append(records) => records.iter().for_each(|r| model.apply(r)),
                    Step::Snapshot(position) => model.save_snapshot(*position),
                    Step::Compact => {}
                    Step::Reopen => wal = open(&disk).unwrap().0,
                }
            }
            let (_, recovered) = open(&disk).unwrap();
            assert_eq!(model.difference(&recovered), None, "SEED={seed}: full at call {call}");
        }
    }
}

#[test]
fn after_a_failed_sync_the_log_is_closed_until_it_is_opened_again() {
    for seed in seeds(4) {
        let script = script(seed, 30);
        let baseline = MemDisk::new(seed);
        run(&baseline, &script);
        for call in 0..baseline.calls() {
            let disk = MemDisk::new(seed);
            disk.fail_at(call, Fault::Broken);
            let allowed = run(&disk, &script);
            // Simulates either a process restart or a power cut.
            for unsynced in [Survival::Nothing, Survival::Some] {
                let survivor = disk.survivor(unsynced, seed ^ call);
                if let Err(error) = check_recovery(&survivor, &allowed) {
                    panic!("SEED={seed}: sync {call} failed, {unsynced:?} left: {error}");
                }
            }
            if let Err(error) = check_recovery(&disk, &allowed) {
                panic!("SEED={seed}: sync {call} failed, opened again: {error}");
            }
            let power_cut = disk.survivor(Survival::Nothing, seed);
            open(&power_cut).unwrap();
        }
    }
}

#[test]
fn closed_log_returns_an_error() {
    let disk = MemDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    let entry = |index| LogRecord::Entry(Entry { term: 1, index, data: vec![] });
    wal.append(&[entry(1)]).unwrap();
    disk.fail_at(disk.calls() + 1, Fault::Broken);
    wal.append(&[entry(2)]).unwrap_err();
    let closed = wal.append(&[entry(2)]).unwrap_err().to_string();
    assert!(closed.contains("/raft is closed") && closed.contains("restart skep"), "{closed}");
    assert!(wal.save_snapshot(1, 1, b"").is_err() && wal.compact(1).is_err());
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.entries.len(), 1, "the unsynced entry must not be recovered");
}

#[test]
fn nonces_are_never_reused() {
    let disk = MemDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    let entry = |index| LogRecord::Entry(Entry { term: 1, index, data: vec![0; 100] });
    wal.append(&[entry(1)]).unwrap();
    disk.fail_at(disk.calls(), Fault::Full);
    wal.append(&[entry(2)]).unwrap_err();
    wal.append(&[entry(2)]).unwrap();
    let files = disk.files();
    let segment = files.iter().find(|(path, _)| path.extension().is_some_and(|e| e == "seg"));
    let bytes = segment.unwrap().1;
    let frames = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"SkeF"));
    let counters: Vec<u8> = frames.map(|at| bytes[at + 8]).collect();
    assert_eq!(counters, [1, 3], "the second may be on the disk, beyond the end of the file");
}

#[test]
fn new_log_is_possibly_truncated_until_marked_complete() {
    let disk = MemDisk::new(1);
    let (mut wal, recovered) = open(&disk).unwrap();
    // This node may have been a manager before and acknowledged entries that are now lost.
    assert_eq!(recovered.truncated_after, Some(0));
    let entry = |index| LogRecord::Entry(Entry { term: 1, index, data: vec![] });
    wal.append(&[entry(1)]).unwrap();
    let (mut wal, recovered) = open(&disk).unwrap();
    assert_eq!((recovered.truncated_after, recovered.torn_tail), (Some(0), None));
    wal.append(&[LogRecord::TruncationRepaired, entry(2)]).unwrap();
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!((recovered.truncated_after, recovered.entries.len()), (None, 2));
}
