//! A connection across nodes ends with a reset, whichever of its proxies dies.

use super::*;
use crate::proxy::cuts::{assert_kill_resets, connect_through_proxy};

#[test]
fn a_killed_proxy_on_either_node_resets_both_ends() {
    for killed in [0, 1] {
        in_namespace(move || {
            let mut lan = Lan::new(2);
            lan.enter(1);
            let task = TcpListener::bind("127.0.0.1:0").unwrap();
            lan.publish_everywhere(&[(1, task.local_addr().unwrap())]);
            lan.enter(0);
            assert_kill_resets(connect_through_proxy(&task), lan.nodes[killed].proxy.pid());
        });
    }
}
