//! Tests of network creation and removal through the manager, including error messages.

use super::Manager;
use super::begin_tests::config;
use super::dispatch::Dispatch;
use super::io::{Command, CommandError, Input, Output, Reply};
use super::report::Reports;
use crate::base::id::{NetworkId, NodeId, RequestId, ServiceId};
use crate::base::time::{Now, Time, Wall};
use crate::logic::fixture;
use crate::logic::raft::io::Recovered;
use crate::model::network::{GWBRIDGE, NetworkSpec, Subnet};
use crate::model::node::NodeDescription;
use crate::model::object::Object;
use crate::model::service::{NetworkAttachment, PublishMode, ServiceSpec};
use crate::model::task::{Address, TaskState};

const NOW: Now = Now { mono: Time(0), wall: Wall(1) };

/// One manager whose disk never fails.
struct Lab {
    manager: Manager,
    requests: u128,
}

impl Lab {
    /// On a LAN in 192.168.1.0/24.
    fn new() -> Self {
        let manager = Manager::new(config(), Recovered::default(), NOW).unwrap();
        let mut lab = Self { manager, requests: 100 };
        let routes = vec![subnet("192.168.1.0/24")];
        let hostname = "pi".to_owned();
        let description = NodeDescription { hostname, routes, ..NodeDescription::default() };
        let mut out = Vec::new();
        lab.manager.bootstrap(NOW, description, &mut out);
        assert!(lab.perform(out).is_none());
        lab
    }

    fn perform(&mut self, out: Vec<Output>) -> Option<Result<Reply, CommandError>> {
        let mut answer = None;
        for output in out {
            match output {
                Output::Persist { ticket, .. } => {
                    let mut next = Vec::new();
                    self.manager.step(NOW, Input::Persisted { ticket }, &mut next);
                    answer = self.perform(next).or(answer);
                }
                Output::Reply { reply, .. } => answer = Some(reply),
                _ => {}
            }
        }
        answer
    }

    fn ask(&mut self, command: Command) -> Result<Reply, String> {
        self.requests += 1;
        let request = RequestId::new(self.requests);
        let mut out = Vec::new();
        self.manager.step(NOW, Input::Command { request, command }, &mut out);
        self.perform(out).expect("a reply").map_err(|error| error.to_string())
    }

    fn create(&mut self, wanted: NetworkSpec) -> Result<NetworkId, String> {
        match self.ask(Command::CreateNetwork(Box::new(wanted)))? {
            Reply::Created { id } => Ok(NetworkId(id)),
            other => panic!("{other:?}"),
        }
    }

    fn remove(&mut self, id: NetworkId) -> Result<(), String> {
        self.ask(Command::RemoveNetwork { id }).map(|_done| ())
    }

    fn serve(&mut self, spec: ServiceSpec) -> Result<ServiceId, String> {
        let spec = Box::new(spec.validate().unwrap());
        match self.ask(Command::CreateService { spec })? {
            Reply::Created { id } => Ok(ServiceId(id)),
            other => panic!("{other:?}"),
        }
    }

    fn named(&self, name: &str) -> NetworkId {
        self.manager.store().network_named(name).unwrap().id
    }

    fn subnet(&self, id: NetworkId) -> String {
        self.manager.store().network(id).unwrap().subnet.to_string()
    }
}

fn subnet(text: &str) -> Subnet {
    text.parse().unwrap()
}

fn named(name: &str) -> NetworkSpec {
    NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() }
}

fn on(name: &str, network: NetworkId) -> ServiceSpec {
    let mut spec = fixture::spec(name, "image", 1);
    spec.task.networks = vec![NetworkAttachment { network, aliases: Vec::new() }];
    spec
}

#[test]
fn subnets_come_from_the_pool_and_never_overlap() {
    let mut lab = Lab::new();
    let first = lab.create(named("first")).unwrap();
    let given = NetworkSpec { subnet: Some(subnet("10.0.2.0/23")), ..named("given") };
    let given = lab.create(given).unwrap();
    let next = lab.create(named("next")).unwrap();
    let subnets = [first, given, next].map(|id| lab.subnet(id));
    assert_eq!(subnets, ["10.0.1.0/24", "10.0.2.0/23", "10.0.4.0/24"]);
    let overlap = "invalid pool request: Pool overlaps with other one on this address space: ";
    for (text, with) in [
        ("10.0.3.0/24", "10.0.3.0/24 with 10.0.2.0/23 of network given"),
        ("10.0.0.0/8", "10.0.0.0/8 with 10.255.0.0/16 of network docker_gwbridge"),
        ("192.168.0.0/16", "192.168.0.0/16 with 192.168.1.0/24, which node pi reaches by itself"),
    ] {
        let refused = lab.create(NetworkSpec { subnet: Some(subnet(text)), ..named("x") });
        let told = refused.unwrap_err();
        assert!(told.starts_with(overlap), "{told}");
        // Which of several networks is named depends on their ids.
        assert!(text == "10.0.0.0/8" || told.ends_with(with), "{told}");
    }
}

#[test]
fn invalid_networks_are_rejected() {
    let mut lab = Lab::new();
    let ingress = lab.named("ingress");
    let block = Some(subnet("10.9.0.0/24"));
    for (wanted, told) in [
        (named(""), "meta: name must be provided".to_owned()),
        (named("a/b"), "name must be valid as a DNS name component".to_owned()),
        (named("host"), "network with name host already exists".to_owned()),
        (named("ingress"), "network with name ingress already exists".to_owned()),
        (
            NetworkSpec { ingress: true, ..named("mesh") },
            format!("ingress network ({ingress}) is already present"),
        ),
        (
            NetworkSpec { ingress: true, attachable: true, ..named("mesh") },
            "ingress network cannot be attachable".to_owned(),
        ),
        (
            NetworkSpec { subnet: block, gateway: Some([10, 9, 1, 1].into()), ..named("x") },
            "invalid network config: invalid gateway 10.9.1.1: it is not in 10.9.0.0/24".to_owned(),
        ),
        (
            NetworkSpec { subnet: block, range: Some(subnet("10.9.0.0/23")), ..named("x") },
            "invalid network config: invalid ip-range 10.9.0.0/23: it is not in 10.9.0.0/24"
                .to_owned(),
        ),
    ] {
        assert_eq!(lab.create(wanted).unwrap_err(), told);
    }
}

#[test]
fn network_in_use_cannot_be_removed() {
    let mut lab = Lab::new();
    let id = lab.create(named("back")).unwrap();
    let service = lab.serve(on("db", id)).unwrap();
    let told = lab.remove(id).unwrap_err();
    assert_eq!(told, format!("network {id} is in use by service {service}"));
    let vips = &lab.manager.store().service(service).unwrap().vips;
    assert_eq!(vips.iter().map(|vip| vip.network).collect::<Vec<_>>(), [id]);
    lab.ask(Command::RemoveService { id: service }).unwrap();
    lab.remove(id).unwrap();
    assert_eq!(lab.remove(id).unwrap_err(), format!("network {id} not found"));
    assert_eq!(lab.serve(on("db", id)).unwrap_err(), format!("network {id} not found"));
    let told = lab.remove(lab.named(GWBRIDGE)).unwrap_err();
    assert_eq!(told, "docker_gwbridge is a pre-defined network and cannot be removed");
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
    let told: Vec<&str> = assignments.networks.iter().map(|it| it.name.as_str()).collect();
    assert_eq!(told, ["n2"]);
}

#[test]
fn ingress_can_be_recreated_with_another_subnet() {
    let mut lab = Lab::new();
    let publishing = || {
        let mut spec = fixture::spec("web", "image", 1);
        spec.endpoint.ports = vec![fixture::port(80, PublishMode::Ingress)];
        spec
    };
    let web = lab.serve(publishing()).unwrap();
    let old = lab.named("ingress");
    let told = lab.remove(old).unwrap_err();
    assert_eq!(
        told,
        format!("ingress network cannot be removed because service {web} depends on it")
    );
    lab.ask(Command::RemoveService { id: web }).unwrap();
    lab.remove(old).unwrap();
    let told = lab.serve(publishing()).unwrap_err();
    assert_eq!(told, "service needs ingress network, but no ingress network is present");
    let wanted =
        NetworkSpec { ingress: true, subnet: Some(subnet("10.7.0.0/20")), ..named("mesh") };
    lab.create(wanted).unwrap();
    let web = lab.serve(publishing()).unwrap();
    let task = lab.manager.lead.planned.tasks_of_service(web).next().unwrap();
    assert_eq!(task.addresses[0].address.to_string(), "10.7.0.2");
}
