//! Unit and property tests of address and port allocation.

mod property;

use std::collections::BTreeSet;

use proptest::prelude::*;
use skep_base::id::{NetworkId, ServiceId, TaskId};
use skep_model::entry::{Change, Entry};
use skep_model::network::{GWBRIDGE, Network};
use skep_model::object::{Object, ObjectId};
use skep_model::service::{
    EndpointMode, NetworkAttachment, Port, Protocol, PublishMode, Service, ServiceSpec,
};

use super::{
    AddressError, AddressPicker, DYNAMIC_PORTS, INGRESS, PortError, addresses, network_for, ports,
    vips,
};
use crate::allocator::EPHEMERAL_PORTS;
use crate::fixture;
use crate::store::Store;

fn write(store: &mut Store, change: Change) {
    let request = crate::store::INTERNAL_REQUEST;
    let (time, preconditions) = (skep_base::time::Wall(1), Vec::new());
    let entry = Entry { request, time, preconditions, changes: vec![change] };
    store.apply(store.index() + 1, &entry);
}

/// Allocates the next address to a new task and returns its last octet.
fn lease(store: &mut Store, network: &Network, id: u128) -> Option<u8> {
    let address = AddressPicker::default().pick(store, network)?;
    let mut task = fixture::task(id, 1);
    task.addresses.push(address);
    write(store, Change::Put(Object::Task(Box::new(task))));
    Some(address.address.octets()[3])
}

fn release(store: &mut Store, id: u128) {
    write(store, Change::Remove(ObjectId::Task(TaskId::new(id))));
}

#[test]
fn the_lowest_free_address_is_leased_until_none_is_left() {
    // .0 is the network's, .1 the gateway's, .7 the broadcast address.
    let network = fixture::network(1, INGRESS, 29);
    let mut store = fixture::store(vec![Object::Network(Box::new(network.clone()))]);
    let all: Vec<_> = (1..=6).map(|id| lease(&mut store, &network, id)).collect();
    assert_eq!(all, [Some(2), Some(3), Some(4), Some(5), Some(6), None]);
    release(&mut store, 4);
    release(&mut store, 2);
    assert_eq!(lease(&mut store, &network, 7), Some(3), "the lowest released address");
    assert_eq!(lease(&mut store, &network, 8), Some(5));
    assert_eq!(lease(&mut store, &network, 9), None);
}

#[test]
fn a_batch_leases_nothing_twice_and_nothing_that_is_taken() {
    let network = fixture::network(1, INGRESS, 29);
    let other = fixture::network(2, GWBRIDGE, 29);
    let mut store = fixture::store(Vec::new());
    assert_eq!(lease(&mut store, &network, 1), Some(2));
    let mut picker = AddressPicker::default();
    let mut pick =
        |network: &Network| picker.pick(&store, network).map(|lease| lease.address.octets()[3]);
    assert_eq!(pick(&network), Some(3));
    assert_eq!(pick(&other), Some(2), "each network has addresses of its own");
    assert_eq!(pick(&network), Some(4));
    assert_eq!([pick(&network), pick(&network), pick(&network)], [Some(5), Some(6), None]);
}

#[test]
fn tiny_subnets_have_at_most_one_address() {
    for prefix in [30, 31, 32] {
        let network = fixture::network(1, INGRESS, prefix);
        let picked = AddressPicker::default().pick(&Store::default(), &network);
        assert_eq!(picked.map(|lease| lease.address.octets()[3]), (prefix == 30).then_some(2));
    }
}

#[test]
fn primary_network_depends_on_published_ports() {
    let object = |id, name| Object::Network(Box::new(fixture::network(id, name, 24)));
    let both = fixture::store(vec![object(1, INGRESS), object(2, GWBRIDGE)]);
    let other = fixture::store(vec![object(3, "other")]);
    let ingress = [fixture::port(80, PublishMode::Ingress)];
    let host = [fixture::port(80, PublishMode::Host)];
    for (store, ports, name) in [
        (&both, &ingress[..], Ok(Some(INGRESS))),
        (&both, &host[..], Ok(Some(GWBRIDGE))),
        (&both, &[][..], Ok(Some(GWBRIDGE))),
        (&other, &ingress[..], Err(AddressError::NoIngress)),
        (&Store::default(), &[][..], Ok(None)),
    ] {
        let network = network_for(store, ports);
        assert_eq!(network.map(|found| found.map(|network| network.name.as_str())), name);
    }
}

#[test]
fn a_task_has_an_address_on_each_of_its_networks() {
    let object = |id, name| Object::Network(Box::new(fixture::network(id, name, 29)));
    let store = fixture::store(vec![object(1, INGRESS), object(2, GWBRIDGE), object(3, "a")]);
    let attach =
        |id| NetworkAttachment { address: None, network: NetworkId::new(id), aliases: Vec::new() };
    let mut picker = AddressPicker::default();
    let mut allocate = |ports: Vec<Port>, networks: &[u128]| {
        let mut task = fixture::task(1, 1);
        task.ports = ports;
        task.spec.networks = networks.iter().copied().map(attach).collect();
        addresses(&store, &mut picker, &mut task)?;
        let allocated = task.addresses.iter().map(|it| (it.network.0.0, it.address.octets()[3]));
        let allocated: Vec<(u128, u8)> = allocated.collect();
        addresses(&store, &mut picker, &mut task)?;
        let reallocated = task.addresses.iter().map(|it| (it.network.0.0, it.address.octets()[3]));
        assert_eq!(reallocated.collect::<Vec<_>>(), allocated, "existing addresses are preserved");
        Ok::<_, AddressError>(allocated)
    };
    assert_eq!(allocate(vec![], &[]), Ok(vec![(2, 2)]));
    assert_eq!(allocate(vec![ingress(80, 80)], &[3]), Ok(vec![(1, 2), (3, 2)]));
    assert_eq!(allocate(vec![], &[3, 3, 2]), Ok(vec![(2, 3), (3, 3)]), "one per network");
    let missing = AddressError::NoNetwork(NetworkId::new(9));
    assert_eq!(allocate(vec![], &[9]), Err(missing));
    assert_eq!(allocate(vec![], &[]), Ok(vec![(2, 4)]), "a failure consumes no address");
}

#[test]
fn service_gets_a_vip_per_network_unless_dnsrr() {
    let object = |id, name| Object::Network(Box::new(fixture::network(id, name, 29)));
    let store = fixture::store(vec![object(1, INGRESS), object(3, "a"), object(4, "b")]);
    let attach =
        |id| NetworkAttachment { address: None, network: NetworkId::new(id), aliases: Vec::new() };
    let mut service = fixture::service(1, "web");
    service.ports = vec![ingress(80, 80)];
    let mut picker = AddressPicker::default();
    let mut lease = |networks: &[u128], mode| {
        service.spec.task.networks = networks.iter().copied().map(attach).collect();
        service.spec.endpoint.mode = mode;
        service.vips = vips(&store, &mut picker, &service)?;
        let allocated = service.vips.iter().map(|it| (it.network.0.0, it.address.octets()[3]));
        Ok::<Vec<_>, AddressError>(allocated.collect())
    };
    use EndpointMode::{Dnsrr, Vip};
    assert_eq!(lease(&[], Vip), Ok(vec![]), "published ports need none");
    assert_eq!(lease(&[3], Vip), Ok(vec![(3, 2)]));
    assert_eq!(lease(&[4, 3], Vip), Ok(vec![(4, 2), (3, 2)]), "existing addresses are preserved");
    assert_eq!(lease(&[4], Vip), Ok(vec![(4, 2)]));
    assert_eq!(lease(&[3, 4], Dnsrr), Ok(vec![]));
}

/// A port. `published` 0 means dynamic.
fn port(published: u16, target: u16, mode: PublishMode) -> Port {
    Port { target, ..fixture::port(published, mode) }
}

fn ingress(published: u16, target: u16) -> Port {
    port(published, target, PublishMode::Ingress)
}

fn spec_with_ports(ports: &[Port]) -> ServiceSpec {
    let mut spec = fixture::spec("new", "image", 1);
    spec.endpoint.ports = ports.to_vec();
    spec
}

fn service_with_ports(id: u128, ports: Vec<Port>) -> Service {
    Service { ports, ..fixture::service(id, &format!("s{id}")) }
}

fn store(services: Vec<Service>) -> Store {
    let object = |service| Object::Service(Box::new(service));
    fixture::store(services.into_iter().map(object).collect())
}

fn allocate_ports(store: &Store, wanted: &[Port], old: &[Port]) -> Result<Vec<u16>, PortError> {
    let ports = ports(store, &spec_with_ports(wanted), ServiceId::new(9), old)?;
    assert_eq!(ports.len(), wanted.len());
    Ok(ports.iter().map(|port| port.published).collect())
}

#[test]
fn a_port_is_refused_when_either_service_publishes_it_on_every_node() {
    use PublishMode::{Host, Ingress};
    let text = |kind: &str| {
        Some(format!(
            "port '80' is already in use by service 's1' ({}) as {kind}",
            ServiceId::new(1)
        ))
    };
    let (ingress_mode, on_host) = (text("an ingress port"), text("a host-published port"));
    for (held, requested, published, protocol, error) in [
        (Ingress, Ingress, 80, Protocol::Tcp, &ingress_mode),
        (Ingress, Host, 80, Protocol::Tcp, &ingress_mode),
        (Host, Ingress, 80, Protocol::Tcp, &on_host),
        // The scheduler handles conflicts between host-mode ports.
        (Host, Host, 80, Protocol::Tcp, &None),
        (Ingress, Ingress, 80, Protocol::Udp, &None),
        (Ingress, Ingress, 81, Protocol::Tcp, &None),
    ] {
        let store = store(vec![service_with_ports(1, vec![port(80, 80, held)])]);
        let wanted = Port { protocol, ..port(published, 80, requested) };
        let result = allocate_ports(&store, &[wanted], &[]);
        assert_eq!(result.err().map(|error| error.to_string()), *error, "{held:?} {requested:?}");
    }
}

#[test]
fn a_port_that_a_node_has_picked_for_a_task_is_taken() {
    let number = *EPHEMERAL_PORTS.start();
    let mut task = fixture::task(5, 1);
    task.status.ports = vec![port(number, 80, PublishMode::Host)];
    let open = port(0, 80, PublishMode::Host);
    let service = Object::Service(Box::new(service_with_ports(1, vec![open])));
    let store = fixture::store(vec![service, Object::Task(Box::new(task))]);
    let error = allocate_ports(&store, &[ingress(number, 80)], &[]).unwrap_err().to_string();
    assert!(error.contains("by service 's1'"), "{error}");
    assert!(error.ends_with("as a host-published port"), "{error}");
    assert!(allocate_ports(&store, &[ingress(number + 1, 80)], &[]).is_ok());
    assert!(allocate_ports(&store, &[ingress(number, 80)], &[ingress(number, 80)]).is_ok());
    assert!(
        ports(&store, &spec_with_ports(&[ingress(number, 80)]), ServiceId::new(1), &[]).is_ok()
    );
}

#[test]
fn a_port_on_one_address_leaves_the_others_free() {
    let on = |ip: Option<[u8; 4]>, interface: &str| {
        let host_ip = ip.map(std::net::IpAddr::from);
        Port { host_ip, interface: interface.to_owned(), ..ingress(80, 80) }
    };
    let (a, b) = (Some([192, 0, 2, 1]), Some([192, 0, 2, 2]));
    for (held, wanted, free) in [
        (on(a, ""), on(b, ""), true),
        (on(a, ""), on(a, ""), false),
        (on(a, ""), on(None, ""), false),
        // 0.0.0.0 covers all addresses.
        (on(a, ""), on(Some([0, 0, 0, 0]), ""), false),
        (on(None, "eth0"), on(None, "eth1"), true),
        (on(None, "eth0"), on(None, "eth0"), false),
        // The interface might have that address.
        (on(None, "eth0"), on(a, ""), false),
    ] {
        let store = store(vec![service_with_ports(1, vec![held.clone()])]);
        assert_eq!(
            allocate_ports(&store, std::slice::from_ref(&wanted), &[]).is_ok(),
            free,
            "{held:?} {wanted:?}"
        );
        let mut spec = fixture::spec("web", "image", 1);
        spec.endpoint.ports = vec![held, wanted];
        assert_eq!(spec.validate().is_ok(), free, "in one service, too");
    }
}

#[test]
fn internal_only_task_gets_no_outbound_address() {
    let object = |id, name, internal| {
        Object::Network(Box::new(Network { internal, ..fixture::network(id, name, 29) }))
    };
    let networks = vec![
        object(1, INGRESS, false),
        object(2, GWBRIDGE, false),
        object(3, "in", true),
        object(4, "out", false),
    ];
    let store = fixture::store(networks);
    for (ports, networks, on) in [
        (vec![], &[3][..], &[3][..]),
        (vec![], &[3, 4], &[2, 3, 4]),
        (vec![ingress(80, 80)], &[3], &[1, 3]),
        (vec![], &[], &[2]),
    ] {
        let attach = |id: &u128| NetworkAttachment {
            address: None,
            network: NetworkId::new(*id),
            aliases: vec![],
        };
        let mut task = fixture::task(1, 1);
        task.ports = ports;
        task.spec.networks = networks.iter().map(attach).collect();
        addresses(&store, &mut AddressPicker::default(), &mut task).unwrap();
        let got: Vec<u128> = task.addresses.iter().map(|it| it.network.0.0).collect();
        assert_eq!(got, on);
    }
}

#[test]
fn addresses_come_from_the_networks_range_and_never_are_its_gateway() {
    let subnet = |text: &str| text.parse::<skep_model::network::Subnet>().unwrap();
    let network = Network {
        subnet: subnet("10.0.0.0/24"),
        range: Some(subnet("10.0.0.4/30")),
        gateway: [10, 0, 0, 5].into(),
        ..fixture::network(1, "a", 24)
    };
    let mut picker = AddressPicker::default();
    let mut pick = || picker.pick(&Store::default(), &network).map(|it| it.address.octets()[3]);
    assert_eq!([pick(), pick(), pick(), pick()], [Some(4), Some(6), Some(7), None]);
}

#[test]
fn a_service_keeps_its_own_ports() {
    let store = store(vec![service_with_ports(9, vec![ingress(80, 80), ingress(30_000, 81)])]);
    assert_eq!(allocate_ports(&store, &[ingress(80, 80)], &[]), Ok(vec![80]), "no self-conflict");
    assert_eq!(allocate_ports(&store, &[port(80, 80, PublishMode::Host)], &[]), Ok(vec![80]));
}

/// Nodes identify a published port to each other by its number alone.
#[test]
fn same_port_on_two_addresses_needs_the_same_target() {
    let on =
        |last: u8, target| Port { host_ip: Some([192, 0, 2, last].into()), ..ingress(80, target) };
    let host = Port { mode: PublishMode::Host, ..on(2, 81) };
    let udp = Port { protocol: Protocol::Udp, ..on(2, 81) };
    let client = Port { source: skep_model::protocol::route::Source::Client, ..on(2, 80) };
    for (other, is_valid) in
        [(on(2, 80), true), (host, true), (udp, true), (on(2, 81), false), (client, false)]
    {
        let mut spec = fixture::spec("web", "web", 1);
        spec.endpoint.ports = vec![on(1, 80), other.clone()];
        assert_eq!(spec.validate().is_ok(), is_valid, "{other:?}");
    }
}

#[test]
fn dynamic_port_gets_the_lowest_free_number() {
    let host = port(30_002, 80, PublishMode::Host);
    let udp = Port { protocol: Protocol::Udp, ..ingress(30_003, 80) };
    let store = store(vec![service_with_ports(1, vec![ingress(30_000, 80), host, udp])]);
    let wanted = [ingress(0, 80), ingress(30_001, 81), ingress(0, 82), ingress(0, 80)];
    assert_eq!(allocate_ports(&store, &wanted, &[]), Ok(vec![30_003, 30_001, 30_004, 30_005]));
    let open_on_host = [port(0, 80, PublishMode::Host)];
    assert_eq!(allocate_ports(&store, &open_on_host, &[]), Ok(vec![0]), "the node picks that one");
}

#[test]
fn an_update_keeps_the_numbers_that_were_picked() {
    let empty = store(Vec::new());
    let old = [ingress(30_005, 80), ingress(30_007, 80), ingress(30_009, 443)];
    for (wanted, expected) in [
        (vec![ingress(0, 80), ingress(0, 80), ingress(0, 443)], vec![30_005, 30_007, 30_009]),
        (vec![ingress(0, 443), ingress(0, 80)], vec![30_009, 30_005]),
        (vec![ingress(0, 81), ingress(0, 443)], vec![30_000, 30_009]),
        // A different protocol is a different port. Numbers outside the dynamic range are not
        // preserved.
        (vec![Port { protocol: Protocol::Udp, ..ingress(0, 80) }], vec![30_000]),
        (vec![ingress(30_005, 81), ingress(0, 80)], vec![30_005, 30_007]),
    ] {
        assert_eq!(allocate_ports(&empty, &wanted, &old), Ok(expected), "{wanted:?}");
    }
    assert_eq!(allocate_ports(&empty, &[ingress(0, 80)], &[ingress(8_080, 80)]), Ok(vec![30_000]));
    // A new port does not take the number of one that stays.
    let wanted = [ingress(0, 81), ingress(0, 80)];
    assert_eq!(allocate_ports(&empty, &wanted, &[ingress(30_000, 80)]), Ok(vec![30_001, 30_000]));
}

#[test]
fn exhausted_port_range_is_an_error() {
    let all = || DYNAMIC_PORTS.map(|number| ingress(number, 80));
    let full = store(vec![service_with_ports(1, all().collect())]);
    let error = allocate_ports(&full, &[ingress(0, 80)], &[]).unwrap_err();
    let text = "no port is free between 30000 and 32767; publish a port by its number";
    assert_eq!(error.to_string(), text);
    let udp = Port { protocol: Protocol::Udp, ..ingress(0, 80) };
    assert_eq!(allocate_ports(&full, &[udp], &[]), Ok(vec![30_000]));
    assert_eq!(allocate_ports(&full, &[ingress(80, 80)], &[]), Ok(vec![80]));
    let one_free = all().filter(|port| port.published != 31_234).collect();
    let one_free = store(vec![service_with_ports(1, one_free)]);
    assert_eq!(allocate_ports(&one_free, &[ingress(0, 80)], &[]), Ok(vec![31_234]));
}

fn port_strategy() -> impl Strategy<Value = Port> {
    let published = prop_oneof![2 => Just(0u16), 1 => 30_000..30_004u16, 1 => 80..82u16];
    let udp = any::<bool>();
    let host = proptest::bool::weighted(0.3);
    (published, 1..4u16, udp, host).prop_map(|(published, target, udp, host)| {
        let mode = if host { PublishMode::Host } else { PublishMode::Ingress };
        let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
        Port { protocol, ..port(published, target, mode) }
    })
}

proptest! {
    #[test]
    fn no_two_services_share_a_port_and_the_same_spec_gets_the_same_ports(
        requested in proptest::collection::vec(
            (1..6u128, proptest::collection::vec(port_strategy(), 0..4)),
            0..12,
        )
    ) {
        let mut store = Store::default();
        for (id, wanted) in requested {
            let id = ServiceId::new(id);
            let spec = spec_with_ports(&wanted);
            let Ok(spec) = spec.validate().map(|spec| spec.into_spec()) else { continue };
            let old = store.service(id).map(|it| it.ports.clone()).unwrap_or_default();
            let Ok(got) = ports(&store, &spec, id, &old) else { continue };
            let mut service = service_with_ports(id.0.0, got.clone());
            service.spec.endpoint = spec.endpoint.clone();
            write(&mut store, Change::Put(Object::Service(Box::new(service))));
            prop_assert_eq!(ports(&store, &spec, id, &got), Ok(got.clone()));
            for (port, wanted) in got.iter().zip(&spec.endpoint.ports) {
                let same = Port { published: wanted.published, ..port.clone() } == *wanted;
                prop_assert!(same && (wanted.published == 0 || wanted == port));
                let open = wanted.published == 0 && wanted.mode == PublishMode::Host;
                prop_assert_eq!(open, port.published == 0);
            }
            let all = || store.services().flat_map(|it| it.ports.iter().map(|port| (it.id, port)));
            let ingress_mode = all().filter(|(_, port)| port.mode == PublishMode::Ingress);
            let mut seen = BTreeSet::new();
            for (id, port) in ingress_mode {
                let key = (port.published, port.protocol);
                prop_assert!(seen.insert(key), "{:?} twice", key);
                let host = |(other, it): (ServiceId, &Port)| {
                    other != id && (it.published, it.protocol) == key
                };
                prop_assert!(!all().any(host), "{:?} is shared by two services", key);
            }
        }
    }

    #[test]
    fn an_address_has_one_holder_and_is_the_lowest_free_one(
        steps in proptest::collection::vec((any::<bool>(), 1..12u128), 0..60)
    ) {
        let network = fixture::network(1, INGRESS, 28);
        let mut store = Store::default();
        for (new, id) in steps {
            if !new {
                release(&mut store, id);
                continue;
            }
            if store.task(TaskId::new(id)).is_some() {
                continue;
            }
            let held = |store: &Store| -> BTreeSet<u8> {
                let leases = store.tasks().flat_map(|task| &task.addresses);
                leases.map(|lease| lease.address.octets()[3]).collect()
            };
            let before = held(&store);
            let lowest = (2..15).find(|n| !before.contains(n));
            prop_assert_eq!(lease(&mut store, &network, id), lowest);
            prop_assert_eq!(held(&store).len(), before.len() + usize::from(lowest.is_some()));
        }
    }
}
