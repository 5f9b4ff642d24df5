//! Tests which address families the seccomp filter of a container allows.
//!
//! The test evaluates the filter that the kernel has loaded, so its result does not depend on the
//! families that this kernel implements.

use nix::libc;
use nix::unistd::Pid;

use super::probe_isolation::{evaluate, seccomp_filter};
use crate::compose::projects::Project;
use crate::node::Node;

/// The kernel's `AUDIT_ARCH_*` value for this machine.
const ARCH: u32 = if cfg!(target_arch = "aarch64") { 0xc000_00b7 } else { 0xc000_003e };

#[test]
fn socket_and_socketpair_refuse_the_families_that_docker_blocks() {
    let node = Node::swarm();
    Project::new(&node, "\n  web: {<<: *box}").ok("up -d");
    let pid = node.api("/containers/app-web-1/json")["State"]["Pid"].as_i64().unwrap();
    let filter = seccomp_filter(Pid::from_raw(i32::try_from(pid).unwrap()));
    for call in [libc::SYS_socket, libc::SYS_socketpair] {
        let is_blocked = |family: &u32| {
            let mut input = [0; 16];
            (input[0], input[1], input[4]) = (u32::try_from(call).unwrap(), ARCH, *family);
            evaluate(&filter, input) != libc::SECCOMP_RET_ALLOW
        };
        let blocked: Vec<u32> = (1..=46).filter(is_blocked).collect();
        assert_eq!(blocked, [3, 4, 5, 6, 11, 12, 19, 20, 23, 25, 34, 37, 38, 40, 46], "{call}");
    }
}
