//! Checks the project's conventions on every file in the repository.
//!
//! Each rule maps a file tree to a list of violations. Rules run on the real tree and, in `mod
//! rules`, on synthetic trees that violate them. All exceptions are in the constants below, each
//! with its reason. Checks that Cargo or clippy perform are not repeated.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "test: reads the source tree and panics on errors"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[path = "tidy/rust.rs"]
mod rust;

/// Crates with their top-level modules. Each module may use only those after it, so they form no
/// import cycle.
const LAYERS: &[(&str, &[&str])] =
    &[("logic", LOGIC_LAYERS), ("daemon", DAEMON_LAYERS), ("cli", CLI_LAYERS)];

const LOGIC_LAYERS: &[&str] = &[
    "node",
    "worker_session",
    "standby",
    "security",
    "volume_moves",
    "dispatcher",
    "manager",
    "txn",
    "restore",
    "project",
    "worker",
    "volume_usage",
    "orchestrator",
    "rollout",
    "trust",
    "images",
    "data",
    "scheduler",
    "restore_state",
    "mesh",
    "image_gc",
    "command",
    "cluster_events",
    "allocator",
    "view",
    "store",
    "failure_detector",
    "site",
    "worker_protocol",
    "volume_record",
    "template",
    "task_status",
    "restart_backoff",
    "floating_ip",
    "failover",
    "codec",
];

const CLI_LAYERS: &[&str] = &[
    "main",
    "commands",
    "deploy",
    "attach",
    "image_archive",
    "images",
    "tasks",
    "backup_lock",
    "export_stream",
    "machine",
    "node_warnings",
    "docker_context",
    "credentials",
    "input",
    "output",
    "args",
    "context",
    "client",
    "parse",
    "manual",
    "embedded",
    "hooks",
    "json",
    "error",
    "message",
    "json_progress",
    "live_view",
    "poll",
    "text",
    "platform",
    "defaults",
];

const DAEMON_LAYERS: &[&str] = &[
    "lifecycle",
    "site",
    "event_loop",
    "image_gc",
    "engine",
    "handle",
    "event",
    "manager",
    "sessions",
    "security",
    "moves",
    "discovery",
    "rpc",
    "executor",
    "upgrade_guard",
    "defects",
    "host",
    "config",
    "storage",
    "images",
    "event_log",
    "requests",
    "status",
    "node_info",
    "outage",
    "options",
    "error",
    "sink",
];

/// The facade crates (`src/compat/`) and the only paths that may use them. All other async code
/// uses smol directly.
const FACADES: &[&str] = &["tokio", "tokio_stream"];
const FACADE_USERS: &[&str] = &["src/compat/", "src/host/gossip/", "tests/tidy"];

/// Crates that use no clock, file, socket, thread, environment or randomness.
const PURE: &[&str] = &["base", "model", "raft", "compose", "logic"];

/// Standard library modules banned in pure crates, each with the items that are still allowed.
const PURE_BANS: &[(&str, &[&str])] = &[
    ("std::fs", &[]),
    ("std::net", &["IpAddr", "Ipv4Addr", "Ipv6Addr", "SocketAddr", "AddrParseError"]),
    ("std::thread", &[]),
    ("std::env", &[]),
    ("std::process", &[]),
    ("std::os", &[]),
    ("std::sync::mpsc", &[]),
    ("std::time", &["Duration"]),
];

/// Allowed top-level entries. Dotfiles are ignored.
const TOP_LEVEL_ENTRIES: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "LICENSE",
    "README.md",
    "cross",
    "src",
    "systemd",
    "target",
    "tests",
];

/// Crates banned as direct or transitive dependencies.
const BANNED_CRATES: &[&str] = &[
    "mio",
    "hyper",
    "openssl",
    "openssl-sys",
    "native-tls",
    "async-global-executor",
    "zbus",
    // Only gzip and zstd layers are supported.
    "brotli",
    "bzip2",
    "lz4_flex",
    "xz2",
];

/// Maps each file's `/`-separated path to its lossily decoded text.
type Tree = BTreeMap<String, String>;

fn real_tree() -> Tree {
    fn walk(root: &Path, dir: &Path, tree: &mut Tree) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
            if ["target", "dist", ".git"].contains(&name.as_str()) {
                continue;
            }
            if path.is_dir() {
                walk(root, &path, tree);
            } else {
                let bytes = std::fs::read(&path).unwrap();
                tree.insert(name, String::from_utf8_lossy(&bytes).into_owned());
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut tree = Tree::new();
    walk(root, root, &mut tree);
    assert!(tree.contains_key("src/main.rs") && tree.contains_key("tests/tidy.rs"));
    tree
}

fn rust_files(tree: &Tree) -> impl Iterator<Item = (&str, &str)> {
    tree.iter()
        .filter(|(path, _)| path.starts_with("src/") || path.starts_with("tests/"))
        .filter(|(path, _)| path.ends_with(".rs"))
        .map(|(path, text)| (path.as_str(), text.as_str()))
}

/// The directory of the crate that a file under `src/` belongs to.
fn crate_of(path: &str) -> Option<&str> {
    Some(path.strip_prefix("src/")?.split_once('/')?.0)
}

/// Finds modules that use a higher layer of their crate, or are in no layer.
fn layers(tree: &Tree) -> Vec<String> {
    LAYERS.iter().flat_map(|(dir, modules)| layers_of(tree, dir, modules)).collect()
}

fn layers_of(tree: &Tree, dir: &str, modules: &[&str]) -> Vec<String> {
    let mut violations = Vec::new();
    let layer = |name: &str| modules.iter().position(|it| *it == name);
    let prefix = format!("src/{dir}/");
    for (path, text) in rust_files(tree) {
        let Some(rest) = path.strip_prefix(&prefix) else { continue };
        // Tests may use any layer.
        let is_test = rest.split(['/', '.']).any(|part| ["tests", "fixture"].contains(&part));
        if is_test || ["lib.rs", "build.rs"].contains(&rest) {
            continue;
        }
        let from = rest.split(['/', '.']).next().unwrap_or("");
        if layer(from).is_none() {
            violations.push(format!("{path}: {from} is not in the layers of {dir}"));
            continue;
        }
        let code = rust::strip_comments_and_literals(text);
        let code = code.split("\nmod tests {").next().unwrap_or("");
        let mut named = rust::names_after(code, "crate");
        if rest == format!("{from}.rs") || rest == format!("{from}/mod.rs") {
            named.extend(rust::names_after(code, "super"));
        }
        for (line, name) in named {
            let to = name.split("::").next().unwrap_or("");
            if layer(to).is_some_and(|to| Some(to) < layer(from)) {
                violations.push(format!("{path}:{line}: {from} must not use {to}"));
            }
        }
    }
    violations
}

/// Finds `name.rs` beside a directory `name/`, and unit tests outside a module called `tests`.
fn module_files(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, _) in rust_files(tree) {
        let dir = format!("{}/", path.trim_end_matches(".rs"));
        // A file directly in `tests/` is the root of a test target.
        let is_target = path.matches('/').count() == 1 && path.starts_with("tests/");
        let mut children = tree.range(dir.clone()..).take_while(|it| it.0.starts_with(&dir));
        if !is_target && children.any(|(child, _)| child.ends_with(".rs")) {
            violations.push(format!("{path}: move it to {dir}mod.rs"));
        }
        if path.ends_with("_tests.rs") {
            violations.push(format!("{path}: put unit tests in a module called tests"));
        }
    }
    violations
}

/// Finds I/O and other side effects in pure crates.
fn purity(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, text) in rust_files(tree) {
        if !crate_of(path).is_some_and(|name| PURE.contains(&name)) {
            continue;
        }
        let code = rust::strip_comments_and_literals(text);
        for (line, name) in rust::names_after(&code, "std") {
            let name = format!("std::{name}");
            for (ban, allowed) in PURE_BANS {
                let rest = name.strip_prefix(ban).filter(|r| r.is_empty() || r.starts_with("::"));
                let Some(rest) = rest else { continue };
                let first = rest.trim_start_matches("::").split("::").next().unwrap_or("");
                if !allowed.contains(&first) {
                    violations.push(format!("{path}:{line}: {name} in a pure crate"));
                }
            }
        }
        for (line, word) in rust::words(&code) {
            if ["Instant", "SystemTime"].contains(&word) {
                violations.push(format!("{path}:{line}: {word} in a pure crate"));
            }
        }
    }
    violations
}

/// Finds Rust files that do not start with a module doc comment.
fn module_docs(tree: &Tree) -> Vec<String> {
    rust_files(tree)
        .filter(|(_, text)| {
            let first = text.lines().find(|line| !line.trim().is_empty()).unwrap_or("");
            !first.starts_with("//! ")
        })
        .map(|(path, _)| format!("{path}: missing module doc comment (//!)"))
        .collect()
}

/// Finds markers of unfinished work, and paths that use `super` twice.
fn unfinished(tree: &Tree) -> Vec<String> {
    const WORDS: &[&str] = &[concat!("FIX", "ME"), concat!("X", "XX")];
    const MACROS: &[&str] = &["todo!", "unimplemented!", "dbg!"];
    let mut violations = Vec::new();
    for (path, text) in rust_files(tree) {
        for (line, word) in rust::words(text) {
            if WORDS.contains(&word) {
                violations.push(format!("{path}:{line}: {word}"));
            }
        }
        let code = rust::strip_comments_and_literals(text);
        for (number, line) in code.lines().enumerate() {
            let number = number + 1;
            for name in MACROS.iter().filter(|name| line.contains(*name)) {
                violations.push(format!("{path}:{number}: {name}"));
            }
            if line.contains("super::super") {
                violations.push(format!("{path}:{number}: nested super; use a crate:: path"));
            }
        }
        for (number, line) in text.lines().enumerate() {
            let word = concat!("TO", "DO");
            if line.contains(&format!("{word}:")) || line.contains(&format!("{word} ")) {
                violations.push(format!("{path}:{}: {word} without (#issue)", number + 1));
            }
        }
    }
    violations
}

/// Finds facade crates (`src/compat/`) that are used outside gossip, or do not forbid `unsafe`.
fn facades(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, text) in rust_files(tree) {
        let code = rust::strip_comments_and_literals(text);
        let is_facade = path.starts_with("src/compat/");
        for (line, word) in rust::words(&code) {
            let is_allowed = FACADE_USERS.iter().any(|prefix| path.starts_with(prefix));
            if FACADES.contains(&word) && !is_allowed {
                violations.push(format!("{path}:{line}: {word} outside host/gossip"));
            }
        }
        if is_facade && path.ends_with("/lib.rs") && !code.contains("#![forbid(unsafe_code)]") {
            violations.push(format!("{path}: does not forbid unsafe code"));
        }
    }
    violations
}

/// Finds unexpected top-level entries.
fn top_level(tree: &Tree) -> Vec<String> {
    let tops: BTreeSet<&str> = tree.keys().filter_map(|path| path.split('/').next()).collect();
    tops.into_iter()
        .filter(|name| !name.starts_with('.') && !TOP_LEVEL_ENTRIES.contains(name))
        .map(|name| format!("{name}: unexpected top-level entry"))
        .collect()
}

/// Finds banned crates in `Cargo.lock`.
fn lock_file(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    let lock = tree.get("Cargo.lock").map_or("", String::as_str);
    if !lock.contains("[[package]]") {
        violations.push("Cargo.lock: is missing".to_owned());
    }
    for package in lock.split("[[package]]").skip(1) {
        let value = |key: &str| {
            let line = package.lines().find(|line| line.starts_with(&format!("{key} = ")));
            line.and_then(|line| line.split('"').nth(1))
        };
        let name = value("name").unwrap_or("");
        if BANNED_CRATES.contains(&name) {
            violations.push(format!("Cargo.lock: {name} is banned"));
        }
        if name.starts_with("tokio") && value("source").is_some() {
            violations.push(format!("Cargo.lock: {name} comes from a registry"));
        }
    }
    violations
}

/// Finds unused test data: no source mentions the file or a parent directory.
fn test_data(tree: &Tree) -> Vec<String> {
    let sources: Vec<&str> = tree
        .iter()
        .filter(|(path, _)| path.ends_with(".rs") || path.ends_with(".sh"))
        .filter(|(path, _)| path.starts_with("src/") || path.starts_with("tests/"))
        .map(|(_, text)| text.as_str())
        .collect();
    let named = |needle: &str| sources.iter().any(|text| text.contains(needle));
    let mut violations = Vec::new();
    for path in tree.keys().filter_map(|path| path.strip_prefix("tests/data/")) {
        let mut dirs = path.match_indices('/').map(|(end, _)| &path[..end]);
        let by_dir =
            dirs.any(|dir| named(&format!("data/{dir}\"")) || named(&format!("data/{dir}/\"")));
        if !by_dir && !named(&format!("data/{path}")) {
            violations.push(format!("tests/data/{path}: no test reads it"));
        }
    }
    violations
}

/// Finds platform-dependent integer types in serialized types.
fn wire_sizes(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, text) in rust_files(tree).filter(|(path, _)| path.starts_with("src/model/")) {
        let code = rust::strip_comments_and_literals(text);
        for (line, item) in rust::items_deriving(&code, "Serialize") {
            if rust::words(item).iter().any(|(_, word)| ["usize", "isize"].contains(word)) {
                violations.push(format!("{path}:{line}: usize in a type that is stored or sent"));
            }
        }
    }
    violations
}

/// Finds bugs that `tests/long/sabotage/run.sh` can no longer plant, because the source has
/// changed.
fn planted_bugs(tree: &Tree) -> Vec<String> {
    let text = |path| tree.get(path).map_or("", String::as_str);
    let lines = text("tests/data/sim/sabotage.txt").lines();
    let lines: Vec<&str> = lines.filter(|it| !it.is_empty() && !it.starts_with('#')).collect();
    let stale = lines.chunks(6).filter(|bug| text(bug[2]).matches(bug[3]).count() != 1);
    stale
        .map(|bug| format!("{}: sabotage.txt needs this exactly once: {}", bug[2], bug[3]))
        .collect()
}

type Rule = fn(&Tree) -> Vec<String>;

const RULES: &[(&str, Rule)] = &[
    ("layers", layers),
    ("module_files", module_files),
    ("purity", purity),
    ("module_docs", module_docs),
    ("unfinished", unfinished),
    ("facades", facades),
    ("top_level", top_level),
    ("lock_file", lock_file),
    ("test_data", test_data),
    ("wire_sizes", wire_sizes),
    ("planted_bugs", planted_bugs),
];

#[test]
fn the_tree_is_tidy() {
    let tree = real_tree();
    let violations: Vec<String> = RULES
        .iter()
        .flat_map(|(name, rule)| rule(&tree).into_iter().map(move |it| format!("[{name}] {it}")))
        .collect();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[path = "tidy/guarantees.rs"]
mod guarantees;
#[path = "tidy/manual.rs"]
mod manual;
#[path = "tidy/rules.rs"]
mod rules;
