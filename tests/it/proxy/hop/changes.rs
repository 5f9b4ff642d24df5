//! Nodes and tasks that move or leave while there are links to them.

use super::*;

/// Two nodes; the caller is on the first one, and the task `one` on the second.
fn two_nodes() -> (Lan, SocketAddr) {
    let mut lan = Lan::new(2);
    lan.enter(1);
    let server = echo_task("127.0.0.1:0", "one");
    lan.publish_everywhere(&[(1, server)]);
    lan.enter(0);
    (lan, server)
}

#[test]
fn a_node_with_a_new_address_is_not_asked_at_its_old_one() {
    in_namespace(|| {
        let (mut lan, server) = two_nodes();
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
        eventually("the link is free", || lan.peer(0, 1).streams == 0);
        lan.enter(1);
        lan.nodes[1].ip = ip_of(9);
        ip(&["addr", "flush", "dev", "eth0"]);
        ip(&["addr", "add", &format!("{}/24", ip_of(9)), "dev", "eth0"]);
        lan.enter(0);
        lan.publish(0, &[(1, server)]);
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
    });
}

#[test]
fn a_task_that_leaves_the_rotation_keeps_its_clients_of_other_nodes() {
    in_namespace(|| {
        let (mut lan, _) = two_nodes();
        let mut client = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut client, 3).unwrap(), "one");
        lan.publish_everywhere(&[]);
        assert!(name_at("127.0.0.1:80").is_err(), "it gets no new one");
        client.write_all(b"bye").unwrap();
        assert_eq!(read_name(&mut client, 3).unwrap(), "bye");
    });
}
