//! Golden bytes of the floating IP's formats, and their compatibility with older nodes.

use std::net::Ipv4Addr;

use skep_base::encoding::schema;
use skep_base::hex;
use skep_base::id::{NodeId, RequestId};
use skep_model::cluster::Cluster;
use skep_model::floating_ip::{FloatingIp, ProbeReport, Usage};
use skep_model::network::Subnet;
use skep_model::protocol::peer::Message;
use skep_model::protocol::route::{FloatingIpRoute, OverlayRoute};

use crate::command::Command;
use crate::fixture;
use crate::manager::wire::{self, ForwardedCommand};
use crate::mesh::{FloatingIpRecord, MeshRecord, NodeAccess, RecordKey, Update};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 50);
const SUBNET: Subnet = Subnet { base: Ipv4Addr::new(192, 168, 1, 0), prefix: 24 };
const SETTING: FloatingIp = FloatingIp { address: ADDRESS, subnet: SUBNET };

fn update() -> Update {
    let record = FloatingIpRecord { setting: SETTING, drained: vec![NodeId::new(2)] };
    let node = MeshRecord::Node {
        node: NodeId::new(1),
        address: SUBNET.base.into(),
        access: NodeAccess::default(),
        ping_interval: None,
    };
    let put = vec![node, MeshRecord::FloatingIp(record)];
    Update { removed: vec![RecordKey::FloatingIp(())], put, ..Update::default() }
}

#[test]
fn level_6_formats() {
    let cluster = Cluster { floating_ip: Some(SETTING), feature_level: 1, ..fixture::cluster(5) };
    let command = Command::UpdateCluster { version: 3, spec: Box::new(cluster.spec()) };
    let command = ForwardedCommand { request: RequestId::new(11), command };
    assert!(wire::encode_command(&command, 5).is_err());
    assert_eq!(schema::required_level(&cluster), 6);
    let route = FloatingIpRoute { address: ADDRESS, drained: false, connected: true };
    let route = OverlayRoute::FloatingIp(route);
    let mut messages = Vec::new();
    Message::ProbeAddress(ADDRESS).encode_into(6, &mut messages).unwrap();
    for usage in [Usage::Unused, Usage::Holder(ADDRESS), Usage::Host([2; 6])] {
        let report = ProbeReport { subnet: SUBNET, node_address: SUBNET.base, usage };
        Message::AddressProbed(Some(report)).encode_into(6, &mut messages).unwrap();
    }
    let samples = [
        ("cluster", schema::encode(&cluster, 6).unwrap().bytes),
        ("command", wire::encode_command(&command, 6).unwrap()),
        ("mesh", wire::encode_mesh(&update(), 6).unwrap()),
        ("route", schema::encode(&(route.key(), route), 6).unwrap().bytes),
        ("probe", messages),
    ];
    let lines = samples.map(|(name, bytes)| {
        let hex = hex::encode(&bytes);
        format!("{name} {hex}\n")
    });
    expect_test::expect_file!["../../../../tests/data/wire/floating-level-6.txt"]
        .assert_eq(&lines.concat());
}
