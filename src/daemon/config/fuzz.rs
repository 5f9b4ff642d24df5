//! The fuzz target of `daemon.json`.

use std::path::Path;

use super::{Config, Options, json};

/// Applies a file. An error must name a line, and skep must accept only what is standard JSON.
pub(crate) fn config(bytes: &[u8]) {
    let Ok(options) = Options::parse(&[]) else { unreachable!("no flag is required") };
    let mut config = Config::from_flags(options);
    match config.apply_file(Path::new("daemon.json"), bytes, &[], None) {
        Ok(()) => drop(std::hint::black_box(config.proxy())),
        Err(problem) => assert!((1..=bytes.len() + 1).contains(&problem.line), "{problem:?}"),
    }
    if let Ok(text) = str::from_utf8(bytes)
        && let Ok(Some(_)) = json::parse(text)
    {
        assert!(serde_json::from_str::<serde_json::Value>(text).is_ok(), "not standard JSON");
    }
}
