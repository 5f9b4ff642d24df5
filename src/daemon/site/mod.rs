//! The thread that runs `skep_logic::site` on a machine with a site file.
//!
//! It calls `init`, `join` and `leave` as the API does, and answers nothing until they return. It
//! takes the machine's standing from the identity on disk, so that a member answers also while it
//! is locked, starting or stalled. On a settled member, the thread soon wakes only for a datagram.
//!
//! A file that cannot be used is a warning, because a member must still run its tasks.

pub(crate) mod file;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_base::time::{Span, Time};
use skep_host::data::defect::Defect;
use skep_host::net::address;
use skep_host::site::{Asker, Received, SiteSocket};
use skep_logic::site::{self, Input, Local, Output, Route, Site};
use skep_model::problem::Problem;
use skep_model::site::file::SiteFile;
use skep_model::site::{Invitation, Member, Question, Standing};
use skep_os::entropy;

use self::file::Addresses;
use crate::engine::membership::Membership as _;
use crate::error::{Fatal, OrFatal, RequestError};
use crate::event::Event;
use crate::handle::{Handle, Shared, SiteReport};
use crate::host::{Host, random_seed};
use crate::requests::{InitRequest, JoinRequest, Request};
use crate::rpc::RpcEvent;
use crate::status::SiteStatus;
use crate::storage::damage::Remedy;
use crate::storage::identity::Identity;

/// A starting member asks this often for another machine with its ID, and waits this long each time.
const CLONE_QUESTIONS: usize = 3;
const CLONE_WAIT: Duration = Duration::from_millis(100);

/// A member repeats that search this long after its start, because the network comes up later.
const CLONE_RECHECKS: [Span; 2] = [Span::from_secs(15), Span::from_secs(60)];

/// How long an answer waits for the event loop. It then has no invitation.
const STATUS_TIMEOUT_SECS: u64 = 1;

/// Starts the thread if this machine has a usable site file.
///
/// # Errors
/// If another machine is the same node.
pub(crate) fn start(path: &Path, shared: &Arc<Shared>) -> Result<(), Fatal> {
    let exec_root = &shared.host.proxy_config.exec_root;
    let Some(file) = file::protect_and_read(path, exec_root).transpose() else { return Ok(()) };
    let seed = random_seed()?;
    let mut driver = match file.and_then(|file| Driver::open(file, seed, shared)) {
        Ok(driver) => driver,
        Err(problem) => {
            log::error!("{problem}");
            *shared.site.lock() = SiteReport::Problem(problem);
            return Ok(());
        }
    };
    driver.check_for_clone()?;
    driver.tick();
    let thread = std::thread::Builder::new().name("site".to_owned());
    thread.spawn(move || driver.run()).map(drop).or_fatal("cannot start the site's thread")
}

struct Driver {
    site: Site,
    managers: u8,
    socket: SiteSocket,
    addresses: Addresses,
    host: Arc<Host>,
    handle: Handle,
}

impl Driver {
    fn open(file: SiteFile, seed: [u8; 32], shared: &Arc<Shared>) -> Result<Self, Problem> {
        let (host, SiteFile { managers, addresses, keys }) = (Arc::clone(&shared.host), file);
        let root = host.data.path();
        if let Some(defect) = Defect::of_site_root(root).filter(|_| !Identity::path(root).exists())
        {
            return Err(defect
                .with_relocation(root)
                .prefixed("this machine stays out of its site: "));
        }
        let site = Site::new(managers, seed, host.clock.mono());
        let socket = SiteSocket::open(&keys, site.instance()).map_err(|error| {
            Problem::new(format!("cannot open 2377/udp for the site: {error}"))
                .run("stop the program that has the port, and run", "systemctl restart skep")
        })?;
        let (addresses, handle) = (Addresses::new(addresses), Handle::new(Arc::clone(shared)));
        Ok(Self { site, managers, socket, addresses, host, handle })
    }

    fn check_for_clone(&mut self) -> Result<(), Fatal> {
        let Some(other) = self.find_clone() else { return Ok(()) };
        let problem =
            format!("the machine at {other} is the same node: this disk and its disk are copies");
        Err(Remedy::ResetNode.refuse(&self.host.data, problem))
    }

    /// On a member: the address of another machine with its node ID.
    fn find_clone(&mut self) -> Option<Ipv4Addr> {
        let own = Member { is_starting: true, ..self.member()? };
        let (from, challenge) = (self.site.instance(), entropy::u128().ok()?);
        for _ in 0..CLONE_QUESTIONS {
            self.socket.ask(Question { from, challenge }, self.addresses.current());
            let end = Instant::now() + CLONE_WAIT;
            while let Some(left) = end.checked_duration_since(Instant::now()) {
                match self.socket.receive(Some(left)) {
                    Some(Received::Question(asker)) => {
                        self.socket.answer(&asker, Standing::Member(own.clone()))
                    }
                    Some(Received::Answer(source, answer))
                        if answer.challenge == challenge
                            && site::is_duplicate(&own, from, &answer) =>
                    {
                        return Some(source);
                    }
                    Some(Received::Answer(..)) | None => {}
                }
            }
        }
        None
    }

    fn run(mut self) {
        let start = self.host.clock.mono();
        if self.member().is_some() {
            for delay in CLONE_RECHECKS {
                self.serve(Some(start + delay));
                // systemd starts the daemon again, which then finds the clone before its node starts.
                if let Err(fatal) = self.check_for_clone() {
                    log::error!("{fatal}");
                    let sent = self.handle.shared.events.send_blocking(Event::Stop);
                    return log_unsent!(debug, sent, "the stop of the daemon");
                }
            }
        }
        self.serve(None);
    }

    /// Runs the state machine and answers questions, for ever or until `end`.
    fn serve(&mut self, end: Option<Time>) {
        loop {
            let now = self.host.clock.mono();
            if end.is_some_and(|end| end <= now) {
                return;
            }
            match self.site.deadline().into_iter().chain(end).min() {
                Some(deadline) if deadline <= now => self.tick(),
                deadline => match self.socket.receive(deadline.map(|it| it.since(now).as_std())) {
                    Some(Received::Question(asker)) => self.answer(&asker),
                    Some(Received::Answer(source, answer)) => {
                        self.step(Input::Answer { source, answer })
                    }
                    None => {}
                },
            }
        }
    }

    fn tick(&mut self) {
        let local = if !Identity::path(self.host.data.path()).exists() {
            Local::Fresh { has_data: self.has_data() }
        } else if self.host.provisional.get().is_some() {
            Local::Provisional { may_stay: self.status().may_stay }
        } else {
            Local::Member
        };
        self.step(Input::Tick(local));
        let report = self.site.waiting().map_or(SiteReport::Settled, SiteReport::Problem);
        let previous = std::mem::replace(&mut *self.handle.shared.site.lock(), report.clone());
        if let SiteReport::Problem(problem) = &report
            && report != previous
        {
            log::info!("{problem}");
        }
    }

    fn step(&mut self, input: Input) {
        let mut outputs = Vec::new();
        self.site.step(self.host.clock.mono(), input, &mut outputs);
        for output in outputs {
            match output {
                Output::Ask(question) => self.socket.ask(question, self.addresses.current()),
                Output::Found(route) => self.found(route),
                Output::Join(invitation) => self.join(invitation),
                Output::Stay => self.stay(),
                Output::Leave => {
                    log::warn!("leaving a cluster that has not formed");
                    log_err!(error, self.handle.leave(true), "cannot leave");
                }
            }
        }
    }

    fn found(&mut self, route: Option<Route>) {
        let listed = self.addresses.current();
        let advertise = match route {
            // Behind 1:1 NAT, the peers know only the address in the file.
            Some(Route { seen_as, .. }) if listed.contains(&seen_as) => Some(seen_as.into()),
            Some(Route { peer, .. }) => address::source_ip_for([peer.into()]),
            None => address::detect_advertise_ip(),
        };
        let advertise = advertise.map(|ip| ip.to_string()).unwrap_or_default();
        let provisional = Some(self.managers);
        match self.handle.init(InitRequest { advertise, provisional, ..InitRequest::default() }) {
            Ok(_) => self.entered("founded"),
            Err(error) => self.fail("this machine cannot found the site's cluster: ", &error),
        }
    }

    fn join(&mut self, Invitation { address, token, forming }: Invitation) {
        let request = JoinRequest {
            managers: vec![address],
            token,
            provisional: forming,
            tries_once: true,
            ..JoinRequest::default()
        };
        match self.handle.join(request) {
            Ok(_) => self.entered("joined"),
            Err(error) => self.fail("this machine waits to join the site's cluster: ", &error),
        }
    }

    /// Ticks at once, so that the new member no longer reports that it is waiting.
    fn entered(&mut self, verb: &str) {
        log::info!("this machine has {verb} the site's cluster");
        self.tick();
    }

    fn fail(&mut self, prefix: &str, error: &RequestError) {
        let is_transient = matches!(error, RequestError::Join(_));
        self.step(Input::Failed { problem: error.problem().prefixed(prefix), is_transient });
    }

    fn stay(&self) {
        match self.host.provisional.set(None) {
            Ok(()) => {
                let changed = Event::Rpc(RpcEvent::HostChanged);
                let sent = self.handle.shared.events.send_blocking(changed);
                log_unsent!(debug, sent, "the change of this node's description");
            }
            Err(error) => log_chain!(debug, error, "this node stays provisional"),
        }
    }

    fn answer(&self, asker: &Asker) {
        let standing = match self.member() {
            Some(member) => {
                Some(Standing::Member(Member { invitation: self.status().invitation, ..member }))
            }
            None => self.site.fresh_standing(self.has_data()),
        };
        standing.into_iter().for_each(|standing| self.socket.answer(asker, standing));
    }

    fn member(&self) -> Option<Member> {
        // The record outlasts the identity, so a node that leaves never seems to be established.
        let is_provisional = self.host.provisional.get().is_some();
        let Identity { cluster, node, .. } = Identity::read(self.host.data.path()).ok()??;
        Some(Member { cluster, node, is_provisional, is_starting: false, invitation: None })
    }

    fn status(&self) -> SiteStatus {
        let request = |reply_tx| Request::SiteStatus { reply_tx };
        self.handle.send_request_with_timeout(STATUS_TIMEOUT_SECS, request).unwrap_or_default()
    }

    /// Whether this machine has volumes, bind sources or standby copies.
    fn has_data(&self) -> bool {
        let (store, index) = (&self.host.data_store, self.host.data_store.volumes().index());
        index.named().len() + index.binds().len() + store.standbys().former_ids().len() > 0
    }
}
