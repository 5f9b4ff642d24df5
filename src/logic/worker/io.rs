//! What the worker is told and what it wants done.
//!
//! **Order.** Outputs are performed in order, [`Output::Act`] on a bounded pool: two actions of one
//! task are never under way at once, since the worker issues the next one only after the
//! [`Input::Acted`] of the last. Every action is idempotent: the process may have died between
//! doing it and telling so.
//!
//! **A session** with a leader begins with a complete set of assignments whose fence is accepted
//! and ends with [`Input::SessionLost`]. Reports leave only while one is open: what happened
//! outside of one is told at the start of the next.

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::health::Check;
use crate::base::id::{NodeId, TaskId};
use crate::base::time::{Span, Time, Wall};
use crate::logic::manager::io::{Assignments, Fence, Report};
use crate::logic::mesh::{self, Facts, Links};
use crate::model::delivery::{Content, Contents, TaskFile};
use crate::model::network::Network;
use crate::model::node::NodeDescription;
use crate::model::route::{BadRoute, ListenKey, RouteTable};
use crate::model::service::ContainerSpec;
use crate::model::task::Task;

/// What the worker is told.
#[derive(Clone, Debug)]
pub enum Input {
    /// The worker's `deadline()` has passed.
    Tick,
    /// A manager's assignments. A complete set that is accepted begins a session.
    Assignments(Assignments),
    /// What the leader tells of the cluster's services. Without a leader the last word stays.
    Mesh(mesh::Update),
    /// The addresses of this machine's links: first of all, and when they have changed.
    Links(Links),
    /// The session with the leader ended, or the leader has not been heard for too long.
    SessionLost,
    /// The node was removed from the cluster: its tasks run elsewhere, so nothing is wanted here any more.
    Removed,
    /// The leader was heard, with every answer to a ping: leases count from here. Causes no output but
    /// [`Output::Lease`].
    LeaderHeard {
        /// When what the leader answers with this was sent to it, so that no delay on the way
        /// makes a lease longer than the leader's own count.
        at: Time,
        /// This node is the only manager: nobody else could replace its tasks, so that no lease
        /// runs out until this is said again with `false`.
        alone: bool,
    },
    /// An action ended.
    Acted {
        /// Whose.
        task: TaskId,
        /// How.
        outcome: Outcome,
    },
    /// The file system that a task waits for after [`Outcome::AwaitsMount`] has been mounted.
    Mounted {
        /// The task.
        task: TaskId,
    },
    /// A probe ended, or will not be run.
    Probed {
        /// Whose.
        task: TaskId,
        /// How.
        probed: Probed,
    },
    /// A container ended, asked to or not. May come more than once.
    Exited {
        /// Whose.
        task: TaskId,
        /// How.
        exit: Exit,
    },
    /// The proxy took the table of this generation (or refused some of its ports).
    RoutesApplied {
        /// Which table.
        generation: u64,
        /// Ports that cannot be had, with the reason as the user is to read it.
        refused: Vec<RefusedPort>,
    },
}

/// A port that cannot be had.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RefusedPort {
    /// Which.
    pub key: ListenKey,
    /// Why.
    pub reason: String,
}

/// How an action ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The image is there, the container is made.
    Prepared {
        /// Its health check, as service and image have it together.
        check: Option<Check>,
    },
    /// The container's process runs.
    Started {
        /// Its process id.
        pid: u32,
    },
    /// The signal was sent, or there was nobody to send it to.
    Signalled,
    /// Nothing of the task is left but its log and exit record (kept for history).
    Cleaned,
    /// Nothing at all is left.
    Removed,
    /// The record that was to be written is, or cannot be.
    Remembered,
    /// A start came too late for the task's lease: nothing was done.
    Late,
    /// The task cannot be prepared until a file system is mounted. It waits without a time limit
    /// for [`Input::Mounted`].
    AwaitsMount {
        /// The mount point.
        point: String,
        /// The reason, for the user.
        err: String,
    },
    /// It did not work.
    Failed {
        /// For the user: what was being done, to what, why not.
        err: String,
        /// A second try may work (network, full disk): the worker backs off and tries again, in a
        /// session for a while.
        temporary: bool,
        /// It was the container that could not be started, however far that got: the task failed
        /// and is not rejected.
        starting: bool,
    },
}

/// How a probe of a health check ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probed {
    /// Its process ended, or could not be started in the container.
    Exited {
        /// Exit code; 0 is well.
        code: i32,
        /// What it printed, cut to a few KiB.
        output: String,
    },
    /// It took too long and was killed with all that it has started.
    Late,
    /// The machine could not run it: nothing is known.
    NotRun,
}

/// How a container ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// Exit code, 128 + signal when a signal ended it.
    pub code: i32,
    /// The kernel ended a process of it for want of memory.
    pub oom: bool,
    /// Its shim is gone, so the code is not known.
    pub shim_lost: bool,
    /// Its shim stopped it, because the lease had run out.
    pub cut_off: bool,
    /// When.
    pub at: Wall,
}

/// What the worker wants done.
#[derive(Clone, Debug)]
pub enum Output {
    /// Do this to a task.
    Act {
        /// Which.
        task: TaskId,
        /// What.
        action: Action,
        /// Write the task's record anew beside it, whether or not the action works. Where that
        /// fails nobody is told: the task is then after an offline reboot as the record says.
        record: Option<Box<Record>>,
    },
    /// The task is not to run any more while it is being prepared: what that waits for need not be
    /// waited for. The action is answered as ever.
    Unwanted {
        /// Which.
        task: TaskId,
    },
    /// Run a probe of the task's health check, beside whatever else is done to it; answered by
    /// [`Input::Probed`]. At most one of a task is under way.
    Probe {
        /// Whose.
        task: TaskId,
        /// What.
        probe: Probe,
    },
    /// Give this table to the proxy; answered by [`Input::RoutesApplied`].
    Routes {
        /// Grows with each.
        generation: u64,
        /// All that it is to carry.
        table: Arc<RouteTable>,
        /// The first of what did not fit into it.
        left_out: Option<BadRoute>,
    },
    /// Tell the manager.
    Report(Report),
    /// The tasks with `on_disconnect=stop` may run so long, without an end where there is none. Kept
    /// where the shims by their containers stop them, should no daemon do it. Comes before a start
    /// that it is for; nothing answers it.
    Lease {
        /// When it runs out.
        until: Option<Time>,
    },
    /// Replace the encrypted copies on disk with these. Comes before an action that uses them.
    Seal(Contents),
    /// Log why a task cannot start.
    Waiting {
        /// The task.
        task: TaskId,
        /// The reason, which its status has too.
        reason: String,
    },
    /// Keep this fence: it has a newer leader than anything that was kept. At most one for each
    /// leader; answered by nothing.
    KeepFence {
        /// The highest that was accepted.
        fence: Fence,
    },
}

/// One step of host work.
#[derive(Clone, Debug)]
pub enum Action {
    /// Fetch the image, make network, bundle and container; not started.
    Prepare(Box<Prepare>),
    /// Start the container's process.
    Start {
        /// Not later than this: the task's lease, as it is known now, runs out. Answered by
        /// [`Outcome::Late`] when it has.
        by: Option<Time>,
    },
    /// Send the stop signal of spec or image.
    Stop,
    /// Send SIGKILL to all of its processes.
    Kill,
    /// Take away container, network and mounts; log and exit record stay.
    Clean,
    /// Take away everything.
    Remove,
    /// Nothing but the record that comes with it.
    Remember,
}

/// One look at whether a container is well.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The program to run in the container and its arguments.
    pub argv: Vec<String>,
    /// How long it may take from its start.
    pub timeout: Span,
}

/// What is kept of a task beside its folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The task: what is wanted of it, and its end once it has ended. Of one that is never to be started
    /// twice also that it was started.
    pub task: Task,
    /// Networks it is on.
    pub networks: Vec<Network>,
    /// As in [`Prepare::own`].
    pub own: Option<u32>,
    /// Fence of the newest assignments.
    pub fence: Fence,
}

/// What is needed to make a container.
#[derive(Clone, Debug)]
pub struct Prepare {
    /// The task.
    pub task: Task,
    /// Its container, templates replaced.
    pub container: ContainerSpec,
    /// Its secrets and configs.
    pub files: Vec<TaskFile>,
    /// The encoded credentials for pulling its image.
    pub credentials: Option<Content>,
    /// Networks it is on.
    pub networks: Vec<Network>,
    /// Its service's own name servers, where the node's resolver asks them for it.
    pub servers: Vec<Ipv4Addr>,
    /// Fence of the assignment, kept beside the task.
    pub fence: Fence,
    /// Made by this worker itself while it was cut off, and no manager has adopted it: it is this
    /// successor, from 1, of `task.adopted_from`.
    pub own: Option<u32>,
}

/// A task folder found at start.
#[derive(Clone, Debug)]
pub struct Found {
    /// The task as it was recorded last.
    pub task: Task,
    /// Networks it is on.
    pub networks: Vec<Network>,
    /// As in [`Prepare::own`].
    pub own: Option<u32>,
    /// How its container is.
    pub container: FoundContainer,
    /// The machine was booted since the task was prepared: what ended, ended with the machine.
    pub rebooted: bool,
    /// As in [`Outcome::Prepared`].
    pub check: Option<Check>,
}

/// How a container was found at start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FoundContainer {
    /// No container, or only parts of one.
    None,
    /// Made, not started.
    Created,
    /// Running.
    Running {
        /// Process id.
        pid: u32,
    },
    /// Ended; the record was read.
    Exited(Exit),
}

/// What a worker is told once, before its first step.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// What it says of itself: templates use it.
    pub description: NodeDescription,
    /// Seed of its jitter.
    pub seed: [u8; 32],
    /// What was found at start.
    pub found: Vec<Found>,
    /// Highest fence it has accepted.
    pub fence: Fence,
    /// As in [`Input::LeaderHeard`], until that says otherwise.
    pub alone: bool,
    /// What an earlier run knew of the cluster's services; none where no proxy can be left of one.
    pub earlier: Option<Facts>,
    /// The content of an earlier run's last [`Output::Seal`].
    pub sealed: Contents,
}
