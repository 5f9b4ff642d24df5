//! Tests of `system dial-stdio`, and of `ssh://` hosts that need no sshd. `tests/long/ssh/run.sh`
//! has the rest.

use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::node::{CommandOutput, SKEP};

fn scratch(name: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("skep-dial-{}-{name}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

#[test]
fn relays_with_half_close_under_the_name_docker() {
    let dir = scratch("relay");
    std::os::unix::fs::symlink(SKEP, dir.join("docker")).unwrap();
    let listener = UnixListener::bind(dir.join("api.sock")).unwrap();
    let mut dial = Command::new(dir.join("docker"));
    dial.arg("--host").arg(format!("unix://{}/api.sock", dir.display()));
    dial.args(["system", "dial-stdio"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let bytes: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();

    // The server responds only after the end of the input.
    let server = listener.try_clone().unwrap();
    std::thread::spawn(move || {
        let (mut stream, mut request) = (server.accept().unwrap().0, Vec::new());
        stream.read_to_end(&mut request).unwrap();
        stream.write_all(&request).unwrap();
    });
    let mut child = dial.spawn().unwrap();
    child.stdin.take().unwrap().write_all(&bytes).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success() && output.stdout == bytes, "{} bytes", output.stdout.len());

    // It exits when its client has gone, although the input is open and the server is silent.
    let mut child = dial.spawn().unwrap();
    let _open = (child.stdin.take(), listener.accept().unwrap());
    drop(child.stdout.take());
    assert!(child.wait().unwrap().success());

    std::fs::remove_file(dir.join("api.sock")).unwrap();
    let output = CommandOutput::from_output(dial.output().unwrap());
    assert_eq!((output.code, output.out.as_str()), (1, ""));
    assert!(output.err.contains("Is the daemon running?"), "{output:?}");
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn ssh_hosts_never_act_on_this_machine() {
    // The directory is the empty PATH, and the data root in case a command is not refused.
    let dir = scratch("local");
    let root = dir.to_str().unwrap();
    let local = "acts on the machine that runs it";
    let no_ssh = "there is no 'ssh' on the PATH";
    for (host, args, expected) in [
        ("ssh://node.invalid", &["check", "--data-root", root][..], local),
        ("ssh://node.invalid", &["upgrade", "--data-root", root, "missing"], local),
        ("ssh://node.invalid", &["uninstall", "--data-root", root], local),
        ("ssh://node.invalid", &["init", "--data-root", root, "--exec-root", root], no_ssh),
        ("ssh://node.invalid", &["upgrade", "--finalize"], no_ssh),
        ("ssh://-V", &["info"], "HOST must be a host name"),
        ("ssh://me:hunter2@node.invalid", &["info"], "must not contain a password"),
    ] {
        let mut skep = Command::new(SKEP);
        skep.args(args).env("SKEP_HOST", host).env("PATH", root).env("XDG_RUNTIME_DIR", root);
        let output = CommandOutput::from_output(skep.output().unwrap());
        assert!(output.code == 1 && output.err.contains(expected), "{args:?}: {output:?}");
        assert!(!output.err.contains("hunter2"), "{output:?}");
    }
    std::fs::remove_dir_all(dir).unwrap();
}
