//! Tests of network creation and removal through the manager, including error messages.

use skep_base::id::{NetworkId, NodeId, RequestId, ServiceId};
use skep_base::time::{Now, Time, Wall};
use skep_model::network::{GWBRIDGE, NetworkSpec, Subnet};
use skep_model::node::NodeDescription;
use skep_model::object::Object;
use skep_model::service::{NetworkAttachment, PublishMode, ServiceSpec};
use skep_model::task::{Address, TaskState};
use skep_raft::io::Recovered;

use super::bootstrap::config;
use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::fixture;
use crate::manager::Manager;
use crate::manager::dispatch::Dispatch;
use crate::manager::io::{Input, Output};
use crate::manager::report::Reports;

const NOW: Now = Now { mono: Time(0), wall: Wall(1) };

/// One manager whose disk never fails.
struct Harness {
    manager: Manager,
    requests: u128,
}

impl Harness {
    /// On a LAN in 192.168.1.0/24.
    fn new() -> Self {
        let manager = Manager::new(config(), Recovered::default(), NOW).unwrap();
        let mut harness = Self { manager, requests: 100 };
        let routes = vec![subnet("192.168.1.0/24")];
        let hostname = "pi".to_owned();
        let description = NodeDescription { hostname, routes, ..NodeDescription::default() };
        let mut out = Vec::new();
        harness.manager.bootstrap(NOW, description, &mut out);
        assert!(harness.handle_outputs(out).is_none());
        harness
    }

    fn handle_outputs(&mut self, out: Vec<Output>) -> Option<Result<Reply, CommandError>> {
        let mut response = None;
        for output in out {
            match output {
                Output::Persist { ticket, .. } => {
                    let mut next = Vec::new();
                    self.manager.step(NOW, Input::Persisted { ticket }, &mut next);
                    response = self.handle_outputs(next).or(response);
                }
                Output::Reply { reply, .. } => response = Some(reply),
                _ => {}
            }
        }
        response
    }

    fn execute(&mut self, command: Command) -> Result<Reply, String> {
        self.requests += 1;
        let request = RequestId::new(self.requests);
        let mut out = Vec::new();
        self.manager.step(NOW, Input::Command { request, command }, &mut out);
        self.handle_outputs(out).expect("a reply").map_err(|error| error.to_string())
    }

    fn create(&mut self, spec: NetworkSpec) -> Result<NetworkId, String> {
        match self.execute(Command::CreateNetwork(Box::new(spec)))? {
            Reply::Created { id } => Ok(NetworkId(id)),
            other => panic!("{other:?}"),
        }
    }

    fn remove(&mut self, id: NetworkId) -> Result<(), String> {
        self.execute(Command::RemoveNetwork { id }).map(|_done| ())
    }

    fn create_service(&mut self, spec: ServiceSpec) -> Result<ServiceId, String> {
        let spec = Box::new(spec.validate().unwrap());
        match self.execute(Command::CreateService { spec })? {
            Reply::Created { id } => Ok(ServiceId(id)),
            other => panic!("{other:?}"),
        }
    }

    fn network_id(&self, name: &str) -> NetworkId {
        self.manager.store().network_named(name).unwrap().id
    }

    fn subnet(&self, id: NetworkId) -> String {
        self.manager.store().network(id).unwrap().subnet.to_string()
    }
}

fn subnet(text: &str) -> Subnet {
    text.parse().unwrap()
}

fn network_spec(name: &str) -> NetworkSpec {
    NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() }
}

fn service_on_network(name: &str, network: NetworkId) -> ServiceSpec {
    let mut spec = fixture::spec(name, "image", 1);
    spec.task.networks = vec![NetworkAttachment { address: None, network, aliases: Vec::new() }];
    spec
}

#[test]
fn subnets_come_from_the_pool_and_never_overlap() {
    let mut harness = Harness::new();
    let first = harness.create(network_spec("first")).unwrap();
    let given = NetworkSpec { subnet: Some(subnet("10.0.2.0/23")), ..network_spec("given") };
    let given = harness.create(given).unwrap();
    let next = harness.create(network_spec("next")).unwrap();
    let subnets = [first, given, next].map(|id| harness.subnet(id));
    assert_eq!(subnets, ["10.0.1.0/24", "10.0.2.0/23", "10.0.4.0/24"]);
    let overlap = "invalid pool request: Pool overlaps with other one on this address space: ";
    for (text, with) in [
        ("10.0.3.0/24", "10.0.3.0/24 with 10.0.2.0/23 of network given"),
        ("10.0.0.0/8", "10.0.0.0/8 with 10.255.0.0/16 of network docker_gwbridge"),
        ("192.168.0.0/16", "192.168.0.0/16 with 192.168.1.0/24, which node pi reaches by itself"),
    ] {
        let refused =
            harness.create(NetworkSpec { subnet: Some(subnet(text)), ..network_spec("x") });
        let message = refused.unwrap_err();
        assert!(message.starts_with(overlap), "{message}");
        // Which of several networks is named depends on their ids.
        assert!(text == "10.0.0.0/8" || message.ends_with(with), "{message}");
    }
}

#[test]
fn invalid_networks_are_rejected() {
    let mut harness = Harness::new();
    let ingress = harness.network_id("ingress");
    let block = Some(subnet("10.9.0.0/24"));
    for (spec, message) in [
        (network_spec(""), "meta: name must be provided".to_owned()),
        (network_spec("a/b"), "name must be valid as a DNS name component".to_owned()),
        (network_spec("host"), "network with name host already exists".to_owned()),
        (network_spec("ingress"), "network with name ingress already exists".to_owned()),
        (
            NetworkSpec { ingress: true, ..network_spec("mesh") },
            format!("ingress network ({ingress}) is already present"),
        ),
        (
            NetworkSpec { ingress: true, attachable: true, ..network_spec("mesh") },
            "ingress network cannot be attachable".to_owned(),
        ),
        (
            NetworkSpec { subnet: block, gateway: Some([10, 9, 1, 1].into()), ..network_spec("x") },
            "invalid network config: invalid gateway 10.9.1.1: it is not in 10.9.0.0/24".to_owned(),
        ),
        (
            NetworkSpec { subnet: block, range: Some(subnet("10.9.0.0/23")), ..network_spec("x") },
            "invalid network config: invalid ip-range 10.9.0.0/23: it is not in 10.9.0.0/24"
                .to_owned(),
        ),
    ] {
        assert_eq!(harness.create(spec).unwrap_err(), message);
    }
}

#[test]
fn network_in_use_cannot_be_removed() {
    let mut harness = Harness::new();
    let id = harness.create(network_spec("back")).unwrap();
    let service = harness.create_service(service_on_network("db", id)).unwrap();
    let message = harness.remove(id).unwrap_err();
    assert_eq!(message, format!("network {id} is in use by service {service}"));
    let vips = &harness.manager.store().service(service).unwrap().vips;
    assert_eq!(vips.iter().map(|vip| vip.network).collect::<Vec<_>>(), [id]);
    harness.execute(Command::RemoveService { id: service }).unwrap();
    harness.remove(id).unwrap();
    assert_eq!(harness.remove(id).unwrap_err(), format!("network {id} not found"));
    assert_eq!(
        harness.create_service(service_on_network("db", id)).unwrap_err(),
        format!("network {id} not found")
    );
    let message = harness.remove(harness.network_id(GWBRIDGE)).unwrap_err();
    assert_eq!(message, "docker_gwbridge is a pre-defined network and cannot be removed");
}

#[test]
fn assignments_include_only_the_tasks_networks() {
    let network = |id| Object::Network(Box::new(fixture::network(id, &format!("n{id}"), 24)));
    let mut task = fixture::task(1, 1);
    (task.node, task.status.state) = (Some(NodeId::new(1)), TaskState::Assigned);
    task.addresses = vec![Address { network: NetworkId::new(2), address: [10, 0, 0, 2].into() }];
    let objects = vec![network(1), network(2), network(3), Object::Task(Box::new(task))];
    let (mut dispatch, mut out) = (Dispatch::default(), Vec::new());
    dispatch.join(NodeId::new(1), 0, 1);
    dispatch.flush(&fixture::store(objects), &Reports::default(), 1, &mut out);
    let [Output::Assign { assignments, .. }] = out.as_slice() else { panic!("{out:?}") };
    let names: Vec<&str> = assignments.networks.iter().map(|it| it.name.as_str()).collect();
    assert_eq!(names, ["n2"]);
}

#[test]
fn ingress_can_be_recreated_with_another_subnet() {
    let mut harness = Harness::new();
    let publishing = || {
        let mut spec = fixture::spec("web", "image", 1);
        spec.endpoint.ports = vec![fixture::port(80, PublishMode::Ingress)];
        spec
    };
    let web = harness.create_service(publishing()).unwrap();
    let old = harness.network_id("ingress");
    let message = harness.remove(old).unwrap_err();
    assert_eq!(
        message,
        format!("ingress network cannot be removed because service {web} depends on it")
    );
    harness.execute(Command::RemoveService { id: web }).unwrap();
    harness.remove(old).unwrap();
    let message = harness.create_service(publishing()).unwrap_err();
    assert_eq!(message, "service needs ingress network, but no ingress network is present");
    let spec =
        NetworkSpec { ingress: true, subnet: Some(subnet("10.7.0.0/20")), ..network_spec("mesh") };
    harness.create(spec).unwrap();
    let web = harness.create_service(publishing()).unwrap();
    let task = harness.manager.leader.planned.tasks_of_service(web).next().unwrap();
    assert_eq!(task.addresses[0].address.to_string(), "10.7.0.2");
}
