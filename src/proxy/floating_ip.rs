//! Runs this node's part in the floating IP election ([`Election`]).
//!
//! The election runs in the proxy because the proxy serves the published ports and outlives the
//! daemon. If the proxy dies or hangs, the kernel removes the address when its lifetime ends. A
//! proxy that starts before then, or that takes over on an upgrade, adopts the address.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use nix::sys::epoll::EpollFlags;
use skep_base::error_chain;
use skep_base::time::{Span, Time};
use skep_host::floating_ip::{ArpSocket, Interface, write_warning};
use skep_host::netlink::{self, NetlinkError};
use skep_logic::floating_ip::{Election, Input, LIFETIME_SECS, Output};
use skep_model::floating_ip::{Usage, format_mac};
use skep_model::protocol::arp::Rank;
use skep_model::protocol::route::FloatingIpRoute;

use crate::context::Context;
use crate::poller::Tag;

/// How often the interface is looked up, except on a standby whose probes get responses.
const REFRESH_INTERVAL: Span = Span::from_secs(1);

/// How long a node stays out of the election after it has failed to change the address.
const RETRY_DELAY: Span = Span::from_secs(10);

/// The floating IP component. It has no socket and no timer without a route.
#[derive(Debug, Default)]
pub(super) struct FloatingIp {
    route: Option<FloatingIpRoute>,
    /// The penalties that follow from the route table.
    penalty: u8,
    /// Present while an interface on the subnet has a link.
    member: Option<Member>,
    /// Whether this node held the address when its link went down. It is kept until there is a
    /// holder again, because the ports of a booting switch come up more than once.
    was_holder: Option<bool>,
    next_refresh: Time,
    /// Why this node cannot take part.
    failure: Option<String>,
    /// Where the warning is stored, and its current text.
    exec_root: Option<PathBuf>,
    warning: Option<String>,
}

/// The election on one interface.
#[derive(Debug)]
struct Member {
    address: Ipv4Addr,
    socket: ArpSocket,
    election: Election,
}

impl FloatingIp {
    /// Removes the warning of a previous proxy, and stores later ones in `exec_root`.
    pub(super) fn set_exec_root(&mut self, exec_root: Option<&Path>) {
        self.exec_root = exec_root.map(Path::to_owned);
        self.store_warning();
    }

    pub(super) fn on_routes_changed(&mut self, cx: &Context, has_port_faults: bool) {
        let table = cx.routes.table();
        let route = table.floating_ip();
        if route.map(|it| it.address) != self.route.map(|it| it.address) {
            self.stop(cx);
        }
        self.route = route;
        let Some(FloatingIpRoute { drained, connected, .. }) = route else { return };
        let penalties = [
            (has_port_faults, Rank::PORT_FAULT),
            (!connected, Rank::DISCONNECTED),
            (drained, Rank::DRAINED),
            (table.listeners().all(|listener| listener.key.is_none()), Rank::NO_PORTS),
        ];
        self.penalty = penalties.iter().map(|(applies, it)| u8::from(*applies) * it).sum();
    }

    /// Leaves the election. A holder removes the address and notifies the other nodes.
    pub(super) fn stop(&mut self, cx: &Context) {
        self.leave_interface(cx);
        (self.route, self.failure, self.next_refresh) = (None, None, Time(0));
        self.was_holder = None;
        self.update_warning();
    }

    /// Handles received packets. `has_daemon` is true while the daemon is connected.
    pub(super) fn on_event(&mut self, cx: &Context, has_daemon: bool) {
        for packet in self.member.as_ref().map(|it| it.socket.receive()).unwrap_or_default() {
            self.step(cx, has_daemon, packet.map_or(Input::LinkConfirmed, Input::Received));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.route?;
        Some(self.member.as_ref().map_or(self.next_refresh, |it| it.election.deadline()).0)
    }

    pub(super) fn on_timers(&mut self, cx: &Context, has_daemon: bool) {
        let is_due = self.next_deadline().is_some_and(|deadline| deadline <= cx.now);
        let Some(route) = self.route.filter(|_| is_due) else { return };
        let is_following = self.member.as_ref().is_some_and(|it| it.election.is_following());
        if Time(cx.now) >= self.next_refresh && !is_following {
            self.next_refresh = Time(cx.now) + REFRESH_INTERVAL;
            self.failure = self.refresh(cx, route.address).err();
        }
        self.step(cx, has_daemon, Input::Tick);
        self.update_warning();
    }

    /// Joins or leaves the election as the interface on the subnet appears or disappears.
    fn refresh(&mut self, cx: &Context, address: Ipv4Addr) -> Result<(), String> {
        let current = self.member.as_ref().map(|it| it.socket.interface.index);
        let found = Interface::find(address, current)
            .map_err(|errno| format!("cannot list the interfaces: {errno}"))?;
        let Some(interface) = found else {
            let is_holder = self.member.as_ref().map(|it| it.election.is_holder());
            self.was_holder = self.was_holder.or(is_holder);
            self.leave_interface(cx);
            return Ok(());
        };
        if let Usage::Host(_) = interface.local_usage {
            self.leave_interface(cx);
            return Err("it is configured as one of this host's own addresses".to_owned());
        }
        if let Some(member) = &mut self.member {
            if current == Some(interface.index) {
                member.socket.interface = interface;
            } else {
                // The next refresh joins on the new interface, without the address.
                self.leave_interface(cx);
            }
            return Ok(());
        }
        let rank = Rank { penalty: self.penalty, address: interface.address };
        let election = match self.was_holder {
            Some(was_holder) => Election::rejoin(Time(cx.now), rank, was_holder),
            None => Election::new(Time(cx.now), rank, interface.local_usage != Usage::Unused),
        };
        let failed = |errno| format!("cannot open a packet socket: {errno}");
        let socket = ArpSocket::open(address, interface).map_err(failed)?;
        cx.poller.add(&socket, EpollFlags::EPOLLIN, Tag::FloatingIp).map_err(failed)?;
        self.member = Some(Member { address, socket, election });
        Ok(())
    }

    fn step(&mut self, cx: &Context, has_daemon: bool, input: Input) {
        let Some(member) = &mut self.member else { return };
        let penalty = self.penalty | if has_daemon { 0 } else { Rank::DISCONNECTED };
        if let Err(error) = member.step(Time(cx.now), penalty, input) {
            self.failure = Some(error_chain::format(&error));
            self.next_refresh = Time(cx.now) + RETRY_DELAY;
            self.leave_interface(cx);
        } else if member.election.knows_holder() {
            self.was_holder = None;
        }
    }

    fn leave_interface(&mut self, cx: &Context) {
        if let Some(mut member) = self.member.take()
            && let Err(error) = member.step(Time(cx.now), self.penalty, Input::Stop)
        {
            log_chain!(warn, error, "floating IP {}", member.address);
        }
    }

    fn update_warning(&mut self) {
        let conflict = self.member.as_ref().and_then(|it| it.election.conflict());
        let warning = self.route.and_then(|FloatingIpRoute { address, .. }| {
            let problem = match (&self.failure, conflict) {
                (Some(failure), _) => {
                    format!("this node cannot hold the floating IP {address}: {failure}; fix that")
                }
                (None, Some(mac)) => format!(
                    "another host ({}) uses the floating IP {address}: give that host a different \
                     address and exclude {address} from the DHCP range",
                    format_mac(mac)
                ),
                (None, None) => return None,
            };
            Some(problem + ", or choose another address with 'skep update --floating-ip'")
        });
        if warning != self.warning {
            warning.iter().for_each(|text| log::warn!("{text}"));
            self.warning = warning;
            self.store_warning();
        }
    }

    fn store_warning(&self) {
        if let Some(exec_root) = &self.exec_root
            && let Err(error) = write_warning(exec_root, self.warning.as_deref())
        {
            log::warn!("cannot store the floating IP warning: {error}");
        }
    }
}

impl Member {
    /// Steps the election and performs its outputs. Stops at an address change that fails.
    fn step(&mut self, now: Time, penalty: u8, input: Input) -> Result<(), NetlinkError> {
        let Interface { name, index, address, .. } = &self.socket.interface;
        let (link, rank) = ((name.as_str(), *index), Rank { penalty, address: *address });
        let mut outputs = Vec::new();
        self.election.set_rank(rank);
        self.election.step(now, input, &mut outputs);
        for output in outputs {
            match output {
                Output::Send { to, kind } => {
                    // The election tolerates lost packets.
                    let result = self.socket.send(to, kind, rank);
                    log_err!(debug, result, "cannot send an ARP packet on {name}");
                }
                Output::ProbeGateway => match self.socket.interface.gateway() {
                    Some(gateway) => {
                        log_err!(debug, self.socket.request(gateway), "cannot probe {gateway}");
                    }
                    None => self.election.step(now, Input::LinkConfirmed, &mut Vec::new()),
                },
                Output::AddAddress => {
                    netlink::Socket::open()?.add_floating_ip(link, self.address, LIFETIME_SECS)?;
                }
                Output::RemoveAddress => {
                    netlink::Socket::open()?.remove_floating_ip(link, self.address)?;
                }
            }
        }
        Ok(())
    }
}
