//! Tests the capabilities of users other than root, the files that every container has, and named
//! AppArmor profiles. `tests/vm/apparmor.sh` tests the default profile.

use std::fs;
use std::process::Command;

use skep_host::runtime::ProbeResult;
use skep_model::protocol::peer::ExecRequest;

use super::{RuntimeFixture, TIMEOUT, strings, task};
use crate::node::run_checked;

const NET_RAW: &str = "0000000000002000";
const NONE: &str = "0000000000000000";

#[test]
fn another_user_gets_only_file_capabilities() {
    let fixture = RuntimeFixture::new();
    let capable = fixture.image().join("data/grep");
    run_checked(Command::new("cp").arg("/bin/busybox").arg(&capable));
    run_checked(Command::new("setcap").arg("cap_net_raw=ep").arg(&capable));
    for (n, grep, capabilities) in [(1, "/bin/grep", NONE), (3, "/data/grep", NET_RAW)] {
        let argv = [grep, "-E", "^Cap(Inh|Prm|Eff|Amb)", "/proc/self/status"];
        let expected =
            format!("CapInh:\t{NONE}\nCapPrm:\t{0}\nCapEff:\t{0}\nCapAmb:\t{NONE}\n", capabilities);
        let mut inputs = fixture.inputs(&argv);
        (inputs.container.user, inputs.container.no_new_privileges) = ("web".into(), true);
        assert_eq!(fixture.output(task(n), &inputs), expected);

        inputs.container.command = strings(&["sleep", "1000"]);
        fixture.launch(task(n + 1), &inputs).unwrap();
        let probe = fixture.runtime().run_health_check(task(n + 1), &strings(&argv), TIMEOUT);
        assert_eq!(probe.unwrap(), ProbeResult::Exited { code: 0, output: expected });
        let request = ExecRequest {
            task: task(n + 1),
            argv: strings(&[grep, "-qx", &format!("CapPrm:\t{capabilities}"), "/proc/self/status"]),
            env: Vec::new(),
            user: String::new(),
            workdir: String::new(),
            privileged: false,
            tty: false,
            window: None,
            stdin: false,
            detached: false,
        };
        let process = fixture.runtime().exec(&request).unwrap();
        assert_eq!(smol::block_on(process.exit.status()), 0, "exec of {grep}");
    }
}

#[test]
fn dockerenv_and_mtab_exist_even_in_a_read_only_root() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("wc -c </.dockerenv && grep -c '^proc /proc proc rw' /etc/mtab");
    inputs.container.read_only = true;
    assert_eq!(fixture.output(task(1), &inputs), "0\n1\n");
    fs::write(fixture.image().join("etc/mtab"), "stale\n").unwrap();
    assert_eq!(fixture.output(task(2), &inputs), "0\n1\n");
    fs::remove_dir_all(fixture.image().join("etc")).unwrap();
    assert_eq!(fixture.output(task(3), &inputs), "0\n1\n");
}

#[test]
fn a_container_does_not_start_without_its_named_apparmor_profile() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.inputs(&["true"]);
    inputs.container.options.apparmor_profile = "skep-test-missing".into();
    let error = fixture.launch(task(1), &inputs).unwrap_err().to_string();
    assert!(error.contains("\"skep-test-missing\" is not loaded on this node"), "{error}");
}
