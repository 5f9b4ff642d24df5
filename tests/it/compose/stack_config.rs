//! `skep stack config` with real files, standard input and no daemon.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::Value;

/// Runs the command in a sample project. Returns its exit code, standard output and standard error.
fn config(args: &[&str], stdin: &str) -> (Option<i32>, String, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_skep"))
        .args(["stack", "config"])
        .args(args)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/compose/override"))
        .env_clear()
        .env("SKEP_HOST", "unix:///nonexistent/skep.sock")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn default_listed_and_piped_files_give_the_same_project() {
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let expected = parse(include_str!("../../data/compose/override/expected.json"));
    let (_, yaml, _) = config(&[], "");
    for (args, stdin) in [
        (&["--format", "json"][..], ""),
        (&["--format", "json", "-c", "compose.yaml,compose.override.yaml"], ""),
        (&["--format", "json", "-c", "-"], &yaml),
    ] {
        let (code, output, errors) = config(args, stdin);
        assert_eq!((code, errors.as_str()), (Some(0), ""), "{args:?}");
        assert_eq!(parse(&output), expected, "{args:?}");
    }
}

#[test]
fn diagnostics_are_escaped_and_capped() {
    let keys: String = (0..60).map(|n| format!("\"\\e[2J\\n{n}\": $UNSET\n")).collect();
    let (code, output, errors) = config(&["-c", "-"], &format!("services: {{}}\n{keys}"));
    assert_eq!((code, output.as_str()), (Some(1), ""));
    let lines: Vec<&str> = errors.lines().collect();
    assert_eq!(lines.len(), 52, "{errors}");
    assert!(lines[0].starts_with("WARNING: standard input:2: "), "{errors}");
    assert!(lines[1].starts_with(r"standard input:2: \u001b[2J\n0: unknown key"), "{errors}");
    assert_eq!(lines[51], "only the first 50 errors are shown");

    let (code, _, errors) = config(&["-c", "/dev/zero"], "");
    assert_eq!(errors, "/dev/zero: the file exceeds the limit of 4 MiB; split it\n");
    assert_eq!(code, Some(1));
}
