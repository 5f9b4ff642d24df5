//! Tests `skep demo` end to end, including cleanup.

use std::path::Path;
use std::process::Command;

fn demo(name: &str, clean: bool) -> (bool, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skep"));
    command.args(["demo", "--name", name]);
    if clean {
        command.arg("--clean");
    }
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.success(), text(&output.stdout), text(&output.stderr))
}

/// The names and replica counts in the first `service ls` after the lost node has returned.
fn replicas_after_reconnect(stdout: &str) -> Vec<(&str, &str)> {
    let (_, rest) = stdout.split_once("# Reconnect pi-3.").expect(stdout);
    let (_, table) = rest.split_once("skep service ls\n").expect(stdout);
    let rows = table.lines().skip(1).take_while(|line| !line.is_empty());
    let cells = rows.map(|row| Vec::from_iter(row.split_whitespace()));
    cells.map(|cells| (cells[1], cells[3])).collect()
}

/// Removes the demo however the test ends.
struct CleanupGuard(String);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        let (succeeded, _, error) = demo(&self.0, true);
        if !succeeded {
            eprintln!("cannot remove the demo {}: {error}", self.0);
        }
    }
}

#[test]
fn demo_completes_and_cleans_up() {
    let name = format!("skdt{}", std::process::id());
    let _guard = CleanupGuard(name.clone());
    let (succeeded, stdout, error) = demo(&name, false);
    assert!(succeeded, "{stdout}\n{error}");
    for part in [
        "This node joined a swarm as a worker.",
        "http://10.9.0.3/ responds: Hello from ",
        "converged",
        "Creating secret shop_password.v2\nUpdating service shop_db",
        "Service shop_web is up to date",
        "is marked down after",
        "1|honey\n2|wax\n",
        "(accepted after ",
        "The demo nodes are still running.",
    ] {
        assert!(stdout.contains(part), "{part} is missing in:\n{stdout}");
    }
    assert_eq!(replicas_after_reconnect(&stdout), [("db", "1/1"), ("website", "5/5")], "{stdout}");
    let (rerun_succeeded, _, error) = demo(&name, false);
    assert!(!rerun_succeeded && error.contains("already exists"), "{error}");
    // `ip netns add` makes this mount when it first runs on a machine.
    let script = "ip netns exec $1-switch ip link show lo && \
                  mount --rbind /run/netns /run/netns && exec \"$0\" demo --name $1 --clean";
    let args = ["--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_skep"), &name];
    crate::node::run_checked(Command::new("unshare").args(args));
    for path in [format!("/run/{name}"), format!("/var/lib/{name}"), format!("/run/netns/{name}-1")]
    {
        assert!(Path::new(&path).symlink_metadata().is_err(), "{path} was not removed");
    }
    let (succeeded, _, error) = demo("no/such name", true);
    assert!(!succeeded && error.contains("use at most 20"), "{error}");
}
