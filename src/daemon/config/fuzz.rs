//! The fuzz target of `daemon.json`.

use std::path::Path;

use super::{Config, Options};

/// Applies a file. An error must name a line.
pub fn config(bytes: &[u8]) {
    let Ok(options) = Options::parse(&[]) else { unreachable!("no flag is required") };
    let mut config = Config::from_flags(options);
    match config.apply_file(Path::new("daemon.json"), bytes, &[], None) {
        Ok(()) => drop(std::hint::black_box(config.proxy())),
        Err(problem) => assert!((1..=bytes.len() + 1).contains(&problem.line), "{problem:?}"),
    }
}
