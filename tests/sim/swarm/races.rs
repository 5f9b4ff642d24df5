//! Sequences of events that random faults reach only once in thousands of seeds. A seed plays one
//! of [`RACES`], with its own delays and no other fault. The swarm must then converge as in every
//! scenario, and the same invariants apply.

use std::sync::Arc;

use skep_base::time::{Span, Time};
use skep_logic::command::Command;
use skep_logic::worker::io::Action;
use skep_model::data_name::DataName;
use skep_model::network::NetworkSpec;
use skep_model::node::{Availability, NodeSpec, Role};
use skep_model::service::{Mode, NetworkAttachment, Service, ServiceSpec};
use skep_model::standby::{Goal, Settings, StandbyCommand};
use skep_model::volume_move::{MoveCommand, Phase};

use super::machine::Machine;
use super::volumes::{add_data, mark_compose, set_definition, volume_of};
use super::workload::{restart_only_on_interruption, spec, update};
use super::{Event, MachineEvent, Scenario, World, standbys};
use crate::random::Stream;
use crate::runner::{RunOptions, RunStats};
use crate::trace::trace;

/// The cluster that a race needs.
#[derive(Clone, Copy)]
enum Cluster {
    ThreeManagers,
    /// Three managers, with the invariants of [`super::volumes`].
    Volumes,
    /// One drained manager and three workers, with the invariants of [`super::data_history`].
    Data,
    /// The same nodes, with the invariants of [`standbys`].
    Standbys,
}

type Race = (Cluster, fn(&mut World));

const RACES: &[Race] = &[
    (Cluster::ThreeManagers, World::renewal_outlasts_a_rotation),
    (Cluster::ThreeManagers, World::takeover_during_a_demotion),
    (Cluster::ThreeManagers, World::takeover_during_a_forwarded_command),
    (Cluster::ThreeManagers, World::borrower_is_removed_during_its_preparation),
    (Cluster::Data, World::deploy_without_the_node_of_an_unclaimed_bind),
    (Cluster::Data, World::restore_after_the_publication_of_a_move),
    (Cluster::Data, World::deploy_on_an_image_with_an_empty_bind),
    (Cluster::Data, World::recreation_while_the_first_task_stops),
    (Cluster::Standbys, World::standby_before_the_first_start),
    (Cluster::ThreeManagers, World::follower_fails_during_the_demotion_of_the_leader),
    (Cluster::Volumes, World::leader_learns_late_of_a_publication),
    (Cluster::ThreeManagers, World::merge_while_a_container_stops),
    (Cluster::ThreeManagers, World::only_an_interrupted_script_runs_again),
];

/// The default number of seeds, which plays each race once.
pub(crate) const SEEDS: u64 = RACES.len() as u64;

/// The sole manager of the clusters with workers.
const MANAGER: usize = 0;

/// The limit for one step of a race.
const STEP_TIMEOUT: Span = Span::from_secs(200);

/// Outlasts a task's stop, and the reports and assignments that follow a change.
const SETTLE_TIME: Span = Span::from_secs(15);

/// A held event is checked again after this time.
const HOLD_INTERVAL: Span = Span::from_millis(100);

/// Runs one seed. Consecutive seeds play different races.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    let (cluster, race) = RACES[(options.seed % SEEDS) as usize];
    let base = Scenario { race: true, ..Scenario::default() };
    let scenario = match cluster {
        Cluster::ThreeManagers => base,
        Cluster::Volumes => Scenario { volumes: true, moves: true, ..base },
        Cluster::Data => Scenario { volumes: true, moves: true, accidents: true, ..base },
        Cluster::Standbys => Scenario { moves: true, standbys: true, ..base },
    };
    let mut world = World::new(options, scenario);
    world.run_for(SETTLE_TIME);
    world.step_until("the cluster", World::all_have_sessions);
    if matches!(cluster, Cluster::Data | Cluster::Standbys) {
        world.drain(MANAGER);
    }
    race(&mut world);
    trace!(world.now, "the race is over");
    world.scenario.race = false;
    world.run();
    RunStats { span: Span(world.now.0), counts: world.counts }
}

fn action_of(event: &MachineEvent) -> Option<&Action> {
    if let MachineEvent::Action(_, action, _) = event { Some(action) } else { None }
}

/// The races.
impl World {
    /// The leader installs a certificate that was issued while the cluster had two roots, after the
    /// rotation has removed the old one.
    fn renewal_outlasts_a_rotation(&mut self) {
        let roots = |world: &Self| world.committed_trust().expect("the trust exists").roots;
        let old_root = roots(self).remove(0);
        let rotate = self.rotate_ca_command();
        self.script.extend(rotate);
        self.step_until("the new root", |it| roots(it)[0] != old_root);
        let leader = self.leader().expect("a leader");
        self.issue_renewal(leader, (leader, self.machines[leader].incarnation));
        let mut responses = self.queue.take_matching(
            |event| matches!(event, Event::Machine(to, _, MachineEvent::Renewed(_)) if *to == leader),
        );
        self.step_until("the end of the rotation", Self::rotations_are_complete);
        self.schedule(Span(1), responses.pop().expect("the leader has responded").1);
        self.run_for(SETTLE_TIME);
    }

    /// The quorum is lost between the survivor's demotion and its removal from the Raft group.
    fn takeover_during_a_demotion(&mut self) {
        let leader = self.leader().expect("a leader");
        let survivor = (leader + 1) % 3;
        let last_index = self.last_index(survivor);
        self.change_node(survivor, |spec| spec.role = Role::Worker);
        self.step_until("the demotion", |it| it.last_index(survivor) > last_index);
        // The old managers return one by one, because two would be a quorum.
        self.crash(leader, true, SETTLE_TIME + SETTLE_TIME);
        self.crash((leader + 2) % 3, true, STEP_TIMEOUT);
        let wait = self.random.delay(Stream::Races, 5_000);
        self.force_after_loss(survivor, wait);
        self.step_until("the new cluster", Self::has_recovered);
        self.run_for(STEP_TIMEOUT);
    }

    /// A new cluster is forced on the leader while it has a follower's command in its log. The
    /// follower, which is then no manager, repeats the command.
    fn takeover_during_a_forwarded_command(&mut self) {
        let leader = self.leader().expect("a leader");
        let follower = (leader + 1) % 3;
        self.crash((leader + 2) % 3, true, STEP_TIMEOUT);
        self.run_for(SETTLE_TIME);
        // The follower acknowledges nothing, so the leader cannot tell it of the new epoch.
        self.machines[follower].disk.stalled_until = self.now + Span::from_secs(5);
        let last_index = self.last_index(leader);
        self.direct_clients_to(follower);
        let (kind, name) = ("note".to_owned(), "race".to_owned());
        self.script.push_back(Command::SetResource { kind, name, payload: vec![1] });
        self.step_until("the command", |it| it.last_index(leader) > last_index);
        self.force_after_loss(leader, Span::ZERO);
        self.step_until("the new cluster", Self::has_recovered);
        self.run_for(STEP_TIMEOUT);
    }

    /// The task that has borrowed the virtual IP is removed before it starts, while another serves.
    fn borrower_is_removed_during_its_preparation(&mut self) {
        let network = NetworkSpec { name: "n0".to_owned(), ..NetworkSpec::default() };
        self.submit(Command::CreateNetwork(Box::new(network)));
        let mut web = spec("web", "run", Mode::Replicated { replicas: 1 }, 0);
        mark_compose(&mut web);
        let network = self.networks()[0];
        web.task.networks = vec![NetworkAttachment { address: None, network, aliases: Vec::new() }];
        self.held_events = Some(
            |event| matches!(action_of(event), Some(Action::Prepare(it)) if it.task.is_sole_replica),
        );
        self.submit_service(web);
        for replicas in [2, 1] {
            self.run_for(SETTLE_TIME);
            self.scale_only_service(replicas);
        }
        self.run_for(super::MESH_SYNC_TIMEOUT);
        let is_removed =
            self.reference.store.tasks().any(|it| it.is_sole_replica && !it.should_run());
        assert!(is_removed && self.running_count() == 1, "the race failed: {}", self.describe());
        assert!(self.route_tables_match(), "liveness_route_tables_converge: {}", self.describe());
        self.held_events = None;
    }

    /// A restore loses the claim of a bind. Its node reconnects once, and misses the next deploy.
    fn deploy_without_the_node_of_an_unclaimed_bind(&mut self) {
        let (path, backup) = (DataName::new("/srv/data"), self.reference.store.clone());
        let holder = self.run_database(&path);
        self.remove_database(&path);
        self.power_off(MANAGER);
        self.restore(backup);
        self.step_until("the merge", Self::all_have_sessions);
        self.run_for(SETTLE_TIME);
        // No deploy creates data while a node has not reconnected.
        let remove = self.retire_replaced_node().expect("the backup has the old manager");
        self.submit(remove);
        self.disconnect(holder, STEP_TIMEOUT);
        self.run_for(SETTLE_TIME);
        self.deploy_database(&path, "run");
        self.run_for(STEP_TIMEOUT);
    }

    /// The manager and the source of a move are lost before the target's copy has a generation. The
    /// backup has an older definition than the one that wrote the data.
    fn restore_after_the_publication_of_a_move(&mut self) {
        let volume = DataName::new("data");
        let source = self.run_database(&volume);
        let backup = self.reference.store.clone();
        self.run_database(&volume);
        let target = source % 3 + 1;
        let node = self.machines[target].id;
        let start = MoveCommand::Start { volume: volume.clone(), from: None, to: Some(node) };
        self.script.push_back(Command::MoveVolume(start));
        self.step_until("the publication", |it| it.copy_on(node, &volume).is_some());
        self.power_off(source);
        self.replace_machine(source);
        self.power_off(MANAGER);
        self.restore(backup);
        self.run_for(STEP_TIMEOUT);
    }

    /// After a `down`, the node of a bind starts from a disk image on which the path is empty.
    fn deploy_on_an_image_with_an_empty_bind(&mut self) {
        let path = DataName::new("/srv/data");
        let mut images = Vec::new();
        for host in 0..self.machines.len() {
            self.power_off(host);
            self.machines[host].runtime.volumes.get_or_create(&path, 0);
            images.push(self.take_image(host));
        }
        self.run_for(SETTLE_TIME);
        let holder = self.run_database(&path);
        self.remove_database(&path);
        self.power_off(holder);
        self.apply_image(holder, images.swap_remove(holder));
        self.run_for(SETTLE_TIME);
        self.deploy_database(&path, "run");
        self.run_for(SETTLE_TIME);
    }

    /// `down` and `up` follow the first start of a service with an image volume, before its node has
    /// reported that volume. The task ignores its stop signal.
    fn recreation_while_the_first_task_stops(&mut self) {
        let volume = DataName::new("app_state_1");
        self.drain(2);
        self.drain(3);
        self.held_events = Some(|event| matches!(event, MachineEvent::Describe));
        self.deploy_database(&volume, "stubborn");
        self.step_until("the first task", |it| it.writer_of(&volume).is_some());
        let wait = self.random.delay(Stream::Races, 2_000);
        self.run_for(wait);
        self.submit(Command::RemoveService { id: self.only_service().id });
        self.deploy_database(&volume, "run");
        self.run_for(SETTLE_TIME);
        self.held_events = None;
    }

    /// A standby is added while the first task is slow to start. Its node is then cut off, starts
    /// the task, and boots after the user has asked for a promotion.
    fn standby_before_the_first_start(&mut self) {
        let data = standbys::data_of(0);
        let mut db = spec("db", "run", Mode::Replicated { replicas: 1 }, 0);
        data.iter().for_each(|name| add_data(&mut db, name));
        self.held_events = Some(|event| matches!(action_of(event), Some(Action::Start { .. })));
        let Ok(Some(command)) = self.up(vec![db]) else { panic!("the deploy is refused") };
        self.script.push_front(command);
        self.run_for(SETTLE_TIME);
        let (name, wanted) = (data[0].clone(), Vec::new());
        let settings = Settings { interval: Span::from_secs(2), ..Settings::default() };
        let add = StandbyCommand::Add { name, node: None, settings, excluded: None, wanted };
        self.submit(Command::Standby(add));
        self.run_for(SETTLE_TIME);
        let record = self.reference.store.standbys().remove(0);
        let holder = self.machine_index(record.copied.holder).expect("the holder exists");
        self.disconnect(holder, STEP_TIMEOUT);
        self.held_events = None;
        self.run_for(SETTLE_TIME);
        self.submit(Command::Standby(StandbyCommand::Begin {
            id: record.id,
            goal: Goal::Promotion,
        }));
        self.run_for(SETTLE_TIME + SETTLE_TIME);
        self.power_off(holder);
        self.run_for(STEP_TIMEOUT);
    }

    /// A follower fails before the leader's demotion commits. The leader must then stay a voter,
    /// because the other follower is no quorum without it.
    fn follower_fails_during_the_demotion_of_the_leader(&mut self) {
        let leader = self.leader().expect("a leader");
        let (failed, slow) = ((leader + 1) % 3, (leader + 2) % 3);
        // The stall delays the commit until the leader has noticed the failure.
        self.machines[slow].disk.stalled_until = self.now + Span::from_secs(5);
        let last_index = self.last_index(leader);
        self.direct_clients_to(leader);
        self.change_node(leader, |spec| spec.role = Role::Worker);
        self.step_until("the demotion", |it| it.last_index(leader) > last_index);
        self.crash(failed, true, SETTLE_TIME);
        self.run_for(SETTLE_TIME + SETTLE_TIME);
    }

    /// The target of a move has published its copy, but the response is slow. The move can still
    /// abort, which would lose the writes of a task on the target.
    fn leader_learns_late_of_a_publication(&mut self) {
        let volume = DataName::new("data");
        let target = (self.run_database(&volume) + 1) % 3;
        let node = self.machines[target].id;
        let start = MoveCommand::Start { volume: volume.clone(), from: None, to: Some(node) };
        self.script.push_back(Command::MoveVolume(start));
        let is_committed = |world: &Self| {
            world.reference.store.volume_moves().iter().any(|it| it.phase == Phase::Committed)
        };
        self.step_until("the switch of the claims", is_committed);
        // Before the publication, the target itself would refuse a task for lack of its data.
        self.held_events = Some(|event| {
            matches!(event, MachineEvent::Move(_))
                || matches!(action_of(event), Some(Action::Prepare(_)))
        });
        self.step_until("the publication", |it| it.copy_on(node, &volume).is_some());
        self.held_events = Some(|event| matches!(event, MachineEvent::Move(_)));
        self.run_for(SETTLE_TIME);
        assert!(is_committed(self), "the race failed: {}", self.describe());
        self.held_events = None;
    }

    /// A new cluster is forced on a manager that has missed the stop of a task. The task's node
    /// returns while the container is still stopping, and new tasks then need addresses.
    fn merge_while_a_container_stops(&mut self) {
        let mut web = spec("web", "stubborn", Mode::Replicated { replicas: 1 }, 0);
        web.task.container.stop_grace = Some(STEP_TIMEOUT);
        self.submit_service(web);
        self.run_for(SETTLE_TIME);
        let (host, leader) = (self.host_with_a_container(), self.leader().expect("a leader"));
        let other_than = |hosts: [usize; 2]| (0..3).find(|it| !hosts.contains(it)).unwrap();
        let survivor = other_than([host, leader]);
        // New tasks must go elsewhere, because a worker waits for an address that its own host uses.
        self.change_node(host, |spec| spec.availability = Availability::Pause);
        self.await_responses();
        self.run_for(SETTLE_TIME);
        self.disconnect(survivor, SETTLE_TIME);
        self.direct_clients_to(leader);
        self.scale_only_service(0);
        self.step_until("the stop signal", |it| !it.machines[host].runtime.signalled.is_empty());
        self.crash(other_than([host, survivor]), true, STEP_TIMEOUT);
        let outage = SETTLE_TIME + SETTLE_TIME;
        self.disconnect(host, outage);
        self.healed_at = self.now + outage;
        self.force_after_loss(survivor, Span::from_secs(5));
        self.step_until("the new cluster", Self::has_recovered);
        self.run_until(self.healed_at, |_| false);
        self.step_until("the merge", |it| it.machines[host].has_session());
        self.scale_only_service(3);
        self.run_for(STEP_TIMEOUT);
    }

    /// A script without a restart policy loses its node, and then fails on another one. Neither the
    /// return of the first node nor a power cut of all nodes runs it again.
    fn only_an_interrupted_script_runs_again(&mut self) {
        let starts = |it: &Self| it.machines.iter().map(|host| host.runtime.last_pid).sum::<u32>();
        let mut script = spec("script", "exit-1-60000", Mode::Replicated { replicas: 1 }, 0);
        restart_only_on_interruption(&mut script);
        self.submit_service(script);
        self.run_for(SETTLE_TIME);
        self.crash(self.host_with_a_container(), true, Span::from_secs(100));
        self.step_until("the exit of the replacement", |it| {
            it.reference.store.tasks().any(|task| task.status.is_final_exit)
        });
        self.run_for(STEP_TIMEOUT);
        let after_return = starts(self);
        (0..3).for_each(|host| self.crash(host, true, SETTLE_TIME));
        self.run_for(STEP_TIMEOUT);
        assert_eq!([after_return, starts(self)], [2, 2], "invariant_a_final_exit_is_not_repeated");
    }
}

/// The steps of the races.
impl World {
    /// When to try an event again that a race holds back.
    pub(super) fn held_by_race_until(&self, event: &Event) -> Option<Time> {
        let Event::Machine(_, _, event) = event else { return None };
        self.held_events?(event).then_some(self.now + HOLD_INTERVAL)
    }

    /// Runs until at most a millisecond after the condition has become true.
    fn step_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let end = self.now + STEP_TIMEOUT;
        while !is_done(self) {
            assert!(self.now < end, "liveness_a_race_proceeds: {what}: {}", self.describe());
            self.run_for(Span::from_millis(1));
        }
    }

    fn await_responses(&mut self) {
        self.step_until("the responses", |it| {
            it.script.is_empty() && it.clients.iter().all(|client| client.current.is_none())
        });
    }

    fn submit(&mut self, command: Command) {
        self.script.push_back(command);
        self.await_responses();
    }

    /// Makes every client send its next request to this manager.
    fn direct_clients_to(&mut self, host: usize) {
        let id = self.machines[host].id;
        self.clients.iter_mut().for_each(|client| client.hint = Some(id));
    }

    fn submit_service(&mut self, spec: ServiceSpec) {
        self.submit(Command::CreateService { spec: Box::new(spec.validate().unwrap()) });
    }

    fn scale_only_service(&mut self, replicas: u64) {
        self.submit(update(&self.only_service(), |it| it.mode = Mode::Replicated { replicas }));
    }

    fn all_have_sessions(&self) -> bool {
        self.machines.iter().all(Machine::has_session)
    }

    fn last_index(&self, host: usize) -> u64 {
        self.machines[host].manager().expect("a manager").raft().last_index()
    }

    fn change_node(&mut self, host: usize, change: impl FnOnce(&mut NodeSpec)) {
        let node = self.reference.store.node(self.machines[host].id).expect("the node exists");
        let mut spec = node.spec.clone();
        change(&mut spec);
        self.script.push_back(Command::UpdateNode {
            id: node.id,
            version: node.meta.version,
            spec,
        });
    }

    fn drain(&mut self, host: usize) {
        self.change_node(host, |spec| spec.availability = Availability::Drain);
        self.await_responses();
    }

    fn only_service(&self) -> Arc<Service> {
        Arc::clone(self.reference.store.services().next().expect("the service exists"))
    }

    fn host_with_a_container(&self) -> usize {
        let host = self.machines.iter().position(|it| it.runtime.running().next().is_some());
        host.expect("a container runs")
    }

    /// The host on which a container uses the data.
    fn writer_of(&self, name: &DataName) -> Option<usize> {
        self.machines.iter().position(|host| {
            host.runtime.running().any(|(_, task)| volume_of(task).as_ref() == Some(name))
        })
    }

    /// Deploys a new definition of a service with this data. The planner may refuse it.
    fn deploy_database(&mut self, name: &DataName, image: &str) {
        let mut db = spec("app", image, Mode::Replicated { replicas: 1 }, 0);
        add_data(&mut db, name);
        set_definition(&mut db.task, self.next_serial());
        if let Ok(command) = self.up(vec![db]) {
            self.script.push_front(command.expect("a leader"));
            self.await_responses();
        }
    }

    /// Deploys a new definition, and returns the host that runs it.
    fn run_database(&mut self, name: &DataName) -> usize {
        self.deploy_database(name, "run");
        self.run_for(SETTLE_TIME);
        self.writer_of(name).expect("the database runs")
    }

    fn remove_database(&mut self, name: &DataName) {
        let remove = self.down(name).expect("the database exists");
        self.submit(remove);
        self.run_for(SETTLE_TIME);
    }
}
