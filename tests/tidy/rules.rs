//! Tests each rule against small trees that violate it and one that does not.

use super::{RULES, Tree};

const LOCK: &str = "[[package]]\nname = \"skep\"\n";

fn check(rule: &str, files: &[(&str, &str)], expected: &[&str]) {
    let tree: Tree = files.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
    let (_, rule) = RULES.iter().find(|(name, _)| *name == rule).unwrap();
    assert_eq!(rule(&tree), expected);
}

#[test]
fn every_rule_passes_on_a_tidy_tree() {
    for (name, _) in RULES {
        let files = [
            ("Cargo.lock", LOCK),
            ("src/base/lib.rs", "//! Leaves.\n"),
            ("src/docs/services.md", "# Services\n"),
            (
                "src/logic/lib.rs",
                "//! See crate::host. \nuse crate::model::x;\nuse std::net::IpAddr;",
            ),
            ("tests/it/main.rs", "//! Tests.\nconst X: &str = \"tests/data/a/b.txt\";"),
            ("tests/data/a/b.txt", ""),
        ];
        check(name, &files, &[]);
    }
}

#[test]
fn purity() {
    let text = "use std::{fs, collections::BTreeMap};\nuse std::time::{Duration, Instant};";
    let expected = [
        "src/model/a.rs:1: std::fs in a pure crate",
        "src/model/a.rs:2: std::time::Instant in a pure crate",
        "src/model/a.rs:2: Instant in a pure crate",
    ];
    check("purity", &[("src/model/a.rs", text), ("src/host/a.rs", text)], &expected);
    let text =
        "use std::net::{IpAddr, TcpStream};\nfn f() { std::env::args(); ::std::process::id() }";
    let expected = [
        "src/logic/a.rs:1: std::net::TcpStream in a pure crate",
        "src/logic/a.rs:2: std::env::args in a pure crate",
        "src/logic/a.rs:2: std::process::id in a pure crate",
    ];
    check("purity", &[("src/logic/a.rs", text)], &expected);
}

#[test]
fn module_docs() {
    let expected = ["src/a.rs: missing module doc comment (//!)"];
    check(
        "module_docs",
        &[("src/a.rs", "\n// no\n//! late"), ("src/b.rs", "\n//! it is")],
        &expected,
    );
}

#[test]
fn unfinished() {
    let text = concat!("//! x\n// FIX", "ME later\nfn f() { todo!() }\n// a todo! in words\n");
    let expected = [concat!("src/a.rs:2: FIX", "ME"), "src/a.rs:3: todo!"];
    check("unfinished", &[("src/a.rs", text)], &expected);
    let text = concat!("use super::super::a;\n// TO", "DO: more\n// TO", "DO(#7): more\n");
    let expected = [
        "src/a.rs:1: nested super; use a crate:: path",
        concat!("src/a.rs:2: TO", "DO without (#issue)"),
    ];
    check("unfinished", &[("src/a.rs", text)], &expected);
    check("unfinished", &[("src/a.rs", "// mkdtemp wants XXXXXX\n")], &[]);
}

#[test]
fn facades() {
    let text = "//! tokio and skep in words\nuse tokio::net;\n";
    let expected = ["src/daemon/a.rs:2: tokio outside host/gossip"];
    check("facades", &[("src/daemon/a.rs", text), ("src/host/gossip/a.rs", text)], &expected);
    let text = "//! x\nfn f() { unsafe { g() } }";
    let expected = ["src/compat/tokio/lib.rs: does not forbid unsafe code"];
    check("facades", &[("src/compat/tokio/lib.rs", text)], &expected);
    let text = "//! x\n#![forbid(unsafe_code)]\nuse tokio::sync;";
    check("facades", &[("src/compat/tokio-stream/lib.rs", text)], &[]);
}

#[test]
fn top_level() {
    let files = [("notes.txt", ""), (".ci/run", ""), ("docs/a.md", ""), ("tests/run.sh", "")];
    let expected = ["docs: unexpected top-level entry", "notes.txt: unexpected top-level entry"];
    check("top_level", &files, &expected);
}

#[test]
fn lock_file() {
    let registry = "source = \"registry+https://example.org\"\n";
    let lock = format!(
        "{LOCK}[[package]]\nname = \"mio\"\n{registry}[[package]]\nname = \"tokio\"\n\
         [[package]]\nname = \"tokio-util\"\n{registry}"
    );
    let expected = ["Cargo.lock: mio is banned", "Cargo.lock: tokio-util comes from a registry"];
    check("lock_file", &[("Cargo.lock", &lock)], &expected);
    check("lock_file", &[], &["Cargo.lock: is missing"]);
}

#[test]
fn test_data() {
    let files = [
        ("tests/data/wire/a.bin", ""),
        ("tests/data/wire/b.bin", ""),
        ("tests/data/raft/c.txt", ""),
        ("tests/data/raft/nested/d.bin", ""),
        ("tests/it/main.rs", "include_bytes!(\"../data/wire/a.bin\"); dir(\"tests/data/raft\")"),
    ];
    check("test_data", &files, &["tests/data/wire/b.bin: no test reads it"]);
}

#[test]
fn wire_sizes() {
    let text = "#[derive(Debug)]\nstruct A { n: usize }\n#[derive(Debug, Serialize)]\n\
                struct B(u8);\n#[derive(Serialize)]\npub struct C { n: Vec<usize> }";
    let expected = ["src/model/a.rs:5: usize in a type that is stored or sent"];
    check("wire_sizes", &[("src/model/a.rs", text), ("src/host/a.rs", text)], &expected);
}

#[test]
fn layers() {
    let upward = "use crate::{sink::Sink, event_loop::EventLoop};";
    let expected = ["src/daemon/rpc/a.rs:1: rpc must not use event_loop"];
    check("layers", &[("src/daemon/rpc/a.rs", upward)], &expected);
    check("layers", &[("src/daemon/lifecycle/a.rs", upward)], &[]);
    let sibling = "use super::event::Event;";
    let expected = ["src/daemon/rpc/mod.rs:1: rpc must not use event"];
    check("layers", &[("src/daemon/rpc/mod.rs", sibling)], &expected);
    check("layers", &[("src/daemon/rpc/a.rs", sibling)], &[]);
    let expected = ["src/daemon/extra.rs: extra is not in the layers of daemon"];
    check("layers", &[("src/daemon/extra.rs", "")], &expected);
    let expected = ["src/cli/error.rs:1: error must not use commands"];
    check("layers", &[("src/cli/error.rs", "use super::commands::host;")], &expected);
    let in_tests = format!("#[cfg(test)]\nmod tests {{ {upward} }}");
    check("layers", &[("src/daemon/rpc/a.rs", &in_tests)], &[]);
}

#[test]
fn module_files() {
    let files = [("src/a.rs", ""), ("src/a/b.rs", ""), ("src/c_tests.rs", "")];
    let expected = [
        "src/a.rs: move it to src/a/mod.rs",
        "src/c_tests.rs: put unit tests in a module called tests",
    ];
    check("module_files", &files, &expected);
    check("module_files", &[("tests/tidy.rs", ""), ("tests/tidy/rules.rs", "")], &[]);
}

#[test]
fn planted_bugs() {
    let list =
        ("tests/data/sim/sabotage.txt", "# x\n\nname\nswarm\nsrc/a.rs\nold\nnew\nliveness\n");
    check("planted_bugs", &[list, ("src/a.rs", "old")], &[]);
    for source in ["changed", "old old"] {
        let expected = ["src/a.rs: sabotage.txt needs this exactly once: old"];
        check("planted_bugs", &[list, ("src/a.rs", source)], &expected);
    }
}
