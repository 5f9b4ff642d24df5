//! The proxy's single-threaded event loop, which dispatches events to the components.
//!
//! Only `epoll_wait` blocks, without a timeout when no timer is set, so an idle proxy never wakes
//! up. Any step that calls into [`Tunnels`] may queue stream events, so the loop delivers those to
//! [`Tcp`] after each step.
//!
//! The loop does not busy-poll. With Redis on another node (`tests/bench/services.sh`), polling
//! gives one client 1.2 times the requests for 1.6 times the CPU time, but 50 clients only 0.85
//! times. A message costs each proxy one wake-up and three system calls, which dominate: sending
//! takes 57% of the time, `epoll_wait` 10%, reading 6%, and skep's own code 25%.

use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Instant;

use nix::errno::Errno;
use nix::sys::epoll::{EpollEvent, EpollFlags, EpollTimeout};
use skep_model::protocol::control::parts::stats;
use skep_model::protocol::control::{Applied, Message, Peers, RefusalReason, Totals};
use skep_model::protocol::route::{Listener, RouteError, RouteTable};
use skep_model::service::Protocol;
use skep_os::seqpacket::Deadline;

use crate::context::Context;
use crate::control::{Command, Control, Inherited, MESSAGES_MAX};
use crate::dns::{self, Dns};
use crate::floating_ip::FloatingIp;
use crate::poller::{RedirectSocket, Tag};
use crate::redirect::{Redirect, Traffic};
use crate::slab::{Key, earliest};
use crate::tcp::{Side, Tcp};
use crate::tunnel::Tunnels;
use crate::udp::Udp;

const EVENTS_MAX: usize = 256;

/// The components and their shared context.
#[derive(Debug)]
pub(super) struct Engine {
    cx: Context,
    tcp: Tcp,
    udp: Udp,
    dns: Dns,
    tunnels: Tunnels,
    redirect: Redirect,
    control: Control,
    floating_ip: FloatingIp,
    /// Exit after this iteration.
    stopped: bool,
}

impl Engine {
    /// `inherited` is the state of the previous proxy, after a takeover.
    pub(super) fn new(
        cx: Context,
        control: Control,
        redirect: Redirect,
        dns: Dns,
        inherited: Option<Inherited>,
    ) -> Self {
        let (tcp, udp, tunnels) = (Tcp::default(), Udp::default(), Tunnels::default());
        let mut engine = Self {
            cx,
            tcp,
            udp,
            dns,
            tunnels,
            redirect,
            control,
            floating_ip: FloatingIp::default(),
            stopped: false,
        };
        if let Some(inherited) = inherited {
            engine.inherit(inherited);
        }
        engine.redirect.open(&mut engine.cx);
        engine
    }

    fn inherit(&mut self, inherited: Inherited) {
        for (address, socket) in inherited.sockets {
            if let Some(socket) = self.redirect.adopt(address, socket) {
                self.cx.routes.ports.adopt(&self.cx.poller, address, socket);
            }
        }
        for error in self.apply_routes(inherited.table, inherited.version).errors {
            log::warn!("{error}");
        }
        if let Some(identity) = inherited.identity {
            self.tunnels.set_identity(&self.cx, identity);
        }
    }

    /// Adds listeners to the current routing table.
    pub(super) fn add_listeners(&mut self, listeners: &[Listener]) -> Result<Applied, RouteError> {
        let mut table = self.cx.routes.table().clone();
        for listener in listeners {
            table.insert(listener.clone())?;
        }
        Ok(self.apply_routes(table, self.cx.routes.version()))
    }

    /// Starts accepting control connections. See [`Control::listen`].
    pub(super) fn listen(
        &mut self,
        listener: OwnedFd,
        path: &Path,
        deadline: Deadline,
    ) -> nix::Result<()> {
        self.floating_ip.set_exec_root(path.parent());
        self.cx.limit_warning.set_exec_root(path.parent());
        self.dns.netns_dir = path.with_file_name("netns");
        self.control.listen(&self.cx, listener, path, deadline)
    }

    /// Runs the event loop until the proxy should exit.
    pub(super) fn run(&mut self) -> nix::Result<()> {
        let started = Instant::now();
        let mut events = vec![EpollEvent::empty(); EVENTS_MAX];
        // Until the takeover was confirmed, the previous proxy accepted on the same sockets.
        self.update_listening();
        while !self.is_finished() {
            if self.cx.admission.take_changed() {
                self.tunnels.update_interest(&self.cx);
                self.redirect.update_interest(&self.cx);
                self.cx
                    .routes
                    .ports
                    .set_interest(&self.cx.poller, self.cx.admission.client_interest());
                self.update_listening();
            }
            let timeout = self.timeout();
            let count = match self.cx.poller.wait(&mut events, timeout) {
                Ok(count) => count,
                Err(Errno::EINTR) => 0,
                Err(errno) => return Err(errno),
            };
            self.cx.iteration += 1;
            self.cx.now = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
            for event in &events[..count] {
                self.dispatch(Tag::from(event.data()), event.events());
            }
            self.run_deferred();
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        let idle = || {
            self.cx.admission.flows() == 0
                && self.udp.len() == 0
                && self.tunnels.is_empty()
                && !self.dns.is_forwarding()
                && !self.control.awaits_predecessors()
        };
        self.stopped || (self.cx.draining && idle())
    }

    /// Makes each published TCP port listen if a task can answer, and refuse clients otherwise. The
    /// sockets stay as they are while a successor shares them.
    fn update_listening(&mut self) {
        let Self { cx, control, .. } = self;
        if !control.has_successor() {
            cx.routes.ports.update_listening(&cx.poller, &cx.admission);
        }
    }

    fn dispatch(&mut self, tag: Tag, events: EpollFlags) {
        let Self { cx, tcp, udp, dns, tunnels, .. } = self;
        match tag {
            Tag::Client(key) => tcp.on_event(cx, tunnels, key, Side::Client, events),
            Tag::Server(key) => tcp.on_event(cx, tunnels, key, Side::Server, events),
            Tag::Port(key) => match cx.routes.ports.get(key).map(|port| port.address.protocol) {
                Some(Protocol::Tcp) => tcp.on_port_event(cx, tunnels, key),
                Some(Protocol::Udp) => udp.on_port_event(cx, tcp, tunnels, key),
                None => {}
            },
            Tag::Session(key) => udp.on_session_event(cx, key),
            Tag::Tunnel(key) => tunnels.on_event(cx, key, events),
            Tag::TunnelListener => tunnels.accept(cx),
            Tag::Relay(key) => tunnels.on_relay_event(cx, key),
            Tag::Splice(key) => tunnels.on_splice_event(cx, key, events),
            Tag::DnsConnection(key) => dns.on_connection_event(cx, key),
            Tag::DnsUpstream(key) => dns.on_upstream_event(cx, key),
            Tag::Redirect(socket) => self.dispatch_redirected(socket),
            Tag::ControlListener => self.control.accept(cx),
            Tag::Control(key) => self.dispatch_control(key),
            Tag::Predecessor => self.control.on_predecessor_event(cx),
            Tag::FloatingIp => self.floating_ip.on_event(cx, self.control.is_connected()),
        }
        self.tcp.handle_stream_events(&mut self.cx, &mut self.tunnels);
    }

    fn dispatch_redirected(&mut self, socket: RedirectSocket) {
        let Self { cx, tcp, udp, dns, tunnels, redirect, .. } = self;
        let resolver = SocketAddrV4::new(cx.gateway, dns::PORT);
        redirect.on_event(cx, socket, |cx, from, to, traffic| match traffic {
            // The resolver accepts every connection.
            Traffic::Syn(packet) if to == resolver => cx.injector.release_syn(packet),
            Traffic::Connection(client) if to == resolver => dns.accept(cx, client, *from.ip()),
            Traffic::Datagram(query) if to == resolver => dns.on_datagram(cx, from, to, query),
            Traffic::Syn(packet) => tcp.on_syn(cx, tunnels, (from, to), packet),
            Traffic::Connection(client) => tcp.on_redirected(cx, tunnels, (from, to), client),
            Traffic::Datagram(data) => udp.on_redirected(cx, tcp, tunnels, from, to, data),
            Traffic::PortUnreachable => udp.on_port_unreachable(cx, from, to),
        });
        self.relay_queries();
    }

    /// Sends the resolver's queries for name servers that are tasks. They see the client's address.
    fn relay_queries(&mut self) {
        let Self { cx, tcp, udp, dns, tunnels, .. } = self;
        let resolver = SocketAddrV4::new(cx.gateway, dns::PORT);
        for (client, server, query) in std::mem::take(&mut dns.relayed) {
            if let Some(target) = cx.routes.reachable(*client.ip(), server) {
                udp.send_from_task(cx, tcp, tunnels, target, (client, resolver), &query);
            }
        }
    }

    fn dispatch_control(&mut self, key: Key) {
        for _ in 0..MESSAGES_MAX {
            let Some(message) = self.control.receive(&self.cx, key) else { return };
            if let Some(command) = self.control.handle(&self.cx, key, message) {
                self.execute(key, command);
                self.tcp.handle_stream_events(&mut self.cx, &mut self.tunnels);
            }
        }
        self.control.rearm(&self.cx, key);
    }

    /// Executes a command from the control connection `key`.
    fn execute(&mut self, key: Key, command: Command) {
        match command {
            Command::ApplyRoutes(table, version) => {
                let applied = self.apply_routes(table, version);
                self.update_listening();
                self.control.respond(key, Message::Applied(applied));
            }
            Command::SetIdentity(identity) => {
                if self.tunnels.set_identity(&self.cx, identity) {
                    let version = self.cx.routes.version();
                    let applied = Applied { version, errors: Vec::new(), omitted: 0 };
                    self.control.respond(key, Message::Applied(applied));
                } else {
                    self.control.refuse(&self.cx, key, RefusalReason::Malformed);
                }
            }
            Command::SendStats => {
                let totals = Totals {
                    flows: self.cx.admission.flows() as u64,
                    sessions: self.udp.len() as u64,
                    pauses: self.cx.admission.pauses(),
                    spliced: self.tcp.spliced(),
                    refused: self.control.refused(),
                };
                for part in stats(totals, &self.cx.routes.ports.stats(&self.tcp.open_bytes())) {
                    self.control.respond(key, Message::Stats(part));
                }
            }
            Command::SendPeers => {
                self.control.respond(key, Message::Peers(Peers { peers: self.tunnels.stats() }));
            }
            Command::HandOver => {
                self.cx
                    .routes
                    .ports
                    .listen_on_all(&self.cx.poller, self.cx.admission.client_interest());
                let sockets = self.cx.routes.ports.sockets().chain(self.redirect.sockets());
                self.control.hand_over(
                    &self.cx,
                    key,
                    self.tunnels.identity(),
                    &sockets.collect::<Vec<_>>(),
                );
            }
            Command::Drain => {
                if self.control.is_replaced() {
                    // The new proxy adopts the address.
                    self.floating_ip = FloatingIp::default();
                } else {
                    self.floating_ip.stop(&self.cx);
                }
                self.cx.draining = true;
                self.redirect.close(&self.cx);
                self.udp.close_injected(&mut self.cx);
                self.tunnels.drain(&self.cx);
                self.cx.routes.ports.drain(&self.cx.poller);
            }
            Command::Stop => {
                self.floating_ip.stop(&self.cx);
                self.stopped = true;
            }
        }
    }

    /// Applies a routing table without disturbing the remaining listeners or their connections.
    fn apply_routes(&mut self, table: RouteTable, version: u64) -> Applied {
        let cx = &mut self.cx;
        for port in cx.routes.ports.missing_from(&table) {
            self.udp.close_sessions(cx, port);
            cx.routes.ports.remove(&cx.poller, port);
        }
        cx.routes.update(table, version, cx.now);
        let floating_ip = cx.routes.table().floating_ip().map(|route| route.address.into());
        let mut errors =
            cx.routes.ports.open(&cx.poller, cx.admission.client_interest(), floating_ip);
        self.floating_ip.on_routes_changed(cx, !errors.is_empty());
        self.redirect.open(cx);
        self.dns.on_routes_changed(cx);
        self.tunnels.reconcile(cx);
        self.tcp.reset_unverified_datagrams(cx, &mut self.tunnels);
        self.relay_queries();
        let omitted = errors.len().saturating_sub(Applied::ERRORS_MAX);
        errors.truncate(Applied::ERRORS_MAX);
        Applied { version, errors, omitted: u32::try_from(omitted).unwrap_or(u32::MAX) }
    }

    /// Runs the flows and tunnels that yielded, and then the expired timers.
    fn run_deferred(&mut self) {
        let Self { cx, tcp, udp, dns, tunnels, .. } = self;
        tcp.run_yielded(cx, tunnels);
        for _ in 0..tunnels.yielded() {
            tunnels.run_next_yielded(cx);
            tcp.handle_stream_events(cx, tunnels);
        }
        tcp.on_timers(cx, tunnels);
        udp.on_timers(cx);
        dns.on_timers(cx);
        tunnels.on_timers(cx);
        tcp.reset_replaced(cx, tunnels);
        let has_probed = tcp.probe_ports(cx, tunnels);
        tcp.handle_stream_events(cx, tunnels);
        for incoming in tcp.take_incoming_datagrams() {
            udp.add_incoming(cx, incoming);
        }
        cx.admission.on_timers(cx.now);
        self.floating_ip.on_timers(cx, self.control.is_connected());
        if has_probed {
            self.update_listening();
        }
    }

    /// The time until the next timer.
    fn timeout(&mut self) -> EpollTimeout {
        if self.tcp.has_yielded() || self.tunnels.yielded() > 0 {
            return EpollTimeout::ZERO;
        }
        let deadlines = [
            self.tcp.next_deadline(),
            self.udp.next_deadline(),
            self.dns.next_deadline(),
            self.tunnels.next_deadline(),
            self.cx.admission.next_deadline(),
            self.floating_ip.next_deadline(),
        ];
        let Some(deadline) = deadlines.into_iter().fold(None, earliest) else {
            return EpollTimeout::NONE;
        };
        let millis = deadline.saturating_sub(self.cx.now).div_ceil(1_000);
        EpollTimeout::from(u16::try_from(millis).unwrap_or(u16::MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_base::id::{NetworkId, TaskId};
    use skep_model::protocol::route::{DNS_SERVERS_PREFIX, OverlayRoute};

    use super::*;
    use crate::context::Limits;
    use crate::net::socket;

    #[test]
    fn draining_waits_for_upstream_queries() {
        let mut cx = Context::new(Limits { flows: 4, sessions: 4 }).unwrap();
        let redirect = Redirect::new(&mut cx, None);
        let control = Control::new("test", socket::pair().unwrap().0);
        let mut engine = Engine::new(cx, control, redirect, Dns::new("/dev/null".into()), None);
        // One task, whose DNS server never responds.
        let (network, address) = (NetworkId::new(1), Ipv4Addr::new(10, 0, 0, 1));
        let (name, addresses) =
            (format!("{DNS_SERVERS_PREFIX}{address}"), vec![Ipv4Addr::new(127, 0, 0, 9)]);
        let mut table = RouteTable::new();
        table
            .insert_overlay(OverlayRoute::Task {
                address,
                network,
                task: TaskId::new(1),
                node: None,
            })
            .unwrap();
        table.insert_overlay(OverlayRoute::Name { network, name, addresses }).unwrap();
        engine.apply_routes(table, 1);
        engine.cx.draining = true;
        assert!(engine.is_finished());
        let client = SocketAddrV4::new(address, dns::PORT);
        let query = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x04host\0\0\x01\0\x01";
        engine.dns.on_datagram(&mut engine.cx, client, client, query);
        assert!(!engine.is_finished());
    }
}
