//! Measures the lower bound on commit latency on this machine: concurrent fdatasync of a small
//! append, and one TCP round trip.

use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::Instant;

/// Approximate log size of one put.
const APPEND_BYTES: usize = 512;

/// Medians, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Baseline {
    /// One fdatasync alone.
    pub(crate) single_sync: u32,
    /// The later of two at the same time: leader and follower.
    pub(crate) two_syncs: u32,
    /// The second of three concurrent syncs, which a quorum of three members waits for.
    pub(crate) three_syncs: u32,
    pub(crate) round_trip: u32,
}

/// Takes `count` samples of each measurement in `dir`.
pub(crate) fn measure(dir: &Path, count: usize) -> Baseline {
    Baseline {
        single_sync: syncs(dir, 1, count, 0),
        two_syncs: syncs(dir, 2, count, 1),
        three_syncs: syncs(dir, 3, count, 1),
        round_trip: round_trip(count),
    }
}

pub(crate) fn median(mut all: Vec<u32>) -> u32 {
    all.sort_unstable();
    all[all.len() / 2]
}

/// Appends to `files` files concurrently. Returns the median latency of the sync with rank `rank`.
fn syncs(dir: &Path, files: usize, count: usize, rank: usize) -> u32 {
    let barrier = Barrier::new(files);
    let one = |number: usize| {
        let path = dir.join(format!("floor{number}"));
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).open(path).unwrap();
        let mut latencies = Vec::new();
        for index in 0..count {
            barrier.wait();
            let start = Instant::now();
            let offset = u64::try_from(index * APPEND_BYTES).unwrap();
            file.write_all_at(&[7; APPEND_BYTES], offset).unwrap();
            file.sync_data().unwrap();
            latencies.push(u32::try_from(start.elapsed().as_micros()).unwrap());
        }
        latencies
    };
    let one = &one;
    let latencies: Vec<Vec<u32>> = thread::scope(|scope| {
        let threads: Vec<_> = (0..files).map(|it| scope.spawn(move || one(it))).collect();
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    });
    let ranked_latency = |index: usize| {
        let mut round: Vec<u32> = latencies.iter().map(|it| it[index]).collect();
        round.sort_unstable();
        round[rank]
    };
    median((0..count).map(ranked_latency).collect())
}

fn round_trip(count: usize) -> u32 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mut latencies = Vec::new();
    thread::scope(|scope| {
        scope.spawn(move || {
            let (mut stream, _from) = listener.accept().unwrap();
            stream.set_nodelay(true).unwrap();
            let mut buffer = [0; APPEND_BYTES];
            while stream.read_exact(&mut buffer).is_ok() {
                stream.write_all(&buffer[..32]).unwrap();
            }
        });
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut buffer = [0; 32];
        for _ in 0..count {
            let start = Instant::now();
            stream.write_all(&[7; APPEND_BYTES]).unwrap();
            stream.read_exact(&mut buffer).unwrap();
            latencies.push(u32::try_from(start.elapsed().as_micros()).unwrap());
        }
    });
    median(latencies)
}
