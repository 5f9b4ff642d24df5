//! Runs concurrent clients on a few new configs, and appends each operation to the history.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::Result;
use crate::api::Api;
use crate::history::{INITIAL_VALUE, Operation, Outcome};

/// So few that the clients often write the same version at once.
const CONFIGS: usize = 3;

/// Limits the length of a history, because Porcupine's memory grows with its square.
const THINK_TIME_MS_MAX: u64 = 80;

const FINAL_READ_ATTEMPTS: usize = 5;

/// The state that all clients share.
struct Recorder {
    names: Vec<String>,
    history: Mutex<File>,
    started: Instant,
    next_value: AtomicU64,
}

struct Client<'a> {
    recorder: &'a Recorder,
    number: usize,
    api: &'a Api,
    /// The version of each config that this client has read last.
    versions: [Option<u64>; CONFIGS],
}

/// Runs a client for each of `apis` until `stop_file` exists. The first client also creates the
/// configs, which are named after the history, and reads each of them at the end.
pub(crate) fn run(history: &Path, stop_file: &Path, seed: u64, apis: &[Api]) -> Result<()> {
    let first_api = apis.first().ok_or("there is no client")?;
    let prefix = history.file_stem().ok_or("the history has no name")?.display();
    let recorder = Recorder {
        names: (0..CONFIGS).map(|config| format!("{prefix}-{config}")).collect(),
        history: Mutex::new(File::create(history)?),
        started: Instant::now(),
        next_value: AtomicU64::new(INITIAL_VALUE + 1),
    };
    for name in &recorder.names {
        first_api.create(name)?;
    }
    let client = |number, api| Client { recorder: &recorder, number, api, versions: [None; _] };
    let mut seeds = StdRng::seed_from_u64(seed);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (number, api) in apis.iter().enumerate() {
            let (mut client, rng) = (client(number, api), StdRng::from_rng(&mut seeds));
            threads.push(scope.spawn(move || client.run(rng, stop_file)));
        }
        threads.into_iter().try_for_each(|thread| thread.join().expect("a client has panicked"))
    })?;
    client(0, first_api).read_final_values()
}

impl Client<'_> {
    fn run(&mut self, mut rng: StdRng, stop_file: &Path) -> Result<()> {
        while !stop_file.exists() {
            let config = rng.random_range(0..CONFIGS);
            match rng.random_range(0..10) {
                0 => self.list()?,
                1..=3 => self.inspect(config)?,
                // The client's version is usually out of date by now.
                4..=5 => self.update(config)?,
                // The last read must agree with the outcome of the write.
                _ => {
                    self.inspect(config)?;
                    self.update(config)?;
                    self.inspect(config)?;
                }
            }
            thread::sleep(Duration::from_millis(rng.random_range(0..=THINK_TIME_MS_MAX)));
        }
        Ok(())
    }

    /// Shows the checker which of the last unknown writes have taken effect.
    fn read_final_values(&mut self) -> Result<()> {
        for _ in 0..FINAL_READ_ATTEMPTS {
            self.list()?;
            if self.versions.iter().all(Option::is_some) {
                return Ok(());
            }
        }
        Err("the final read has failed".into())
    }

    fn inspect(&mut self, config: usize) -> Result<()> {
        let start = self.now()?;
        let outcome = self.api.inspect(&self.recorder.names[config])?;
        self.record(config, start, outcome)
    }

    fn list(&mut self) -> Result<()> {
        let start = self.now()?;
        for (config, outcome) in self.api.list(&self.recorder.names)?.into_iter().enumerate() {
            self.record(config, start, outcome)?;
        }
        Ok(())
    }

    /// Does nothing until this client has read a version of the config.
    fn update(&mut self, config: usize) -> Result<()> {
        let Some(version) = self.versions[config] else { return Ok(()) };
        let value = self.recorder.next_value.fetch_add(1, Ordering::Relaxed);
        let start = self.now()?;
        let outcome = self.api.update(&self.recorder.names[config], version, value)?;
        self.record(config, start, outcome)
    }

    fn record(&mut self, config: usize, start: i64, outcome: Outcome) -> Result<()> {
        let operation = Operation { client: self.number, config, start, end: self.now()?, outcome };
        if let Outcome::Read { version, .. } = outcome {
            self.versions[config] = Some(version);
        }
        let line = serde_json::to_string(&operation)? + "\n";
        let mut history = self.recorder.history.lock().expect("a client has panicked");
        Ok(history.write_all(line.as_bytes())?)
    }

    fn now(&self) -> Result<i64> {
        Ok(self.recorder.started.elapsed().as_micros().try_into()?)
    }
}
