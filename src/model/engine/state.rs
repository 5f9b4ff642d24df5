//! The states that only the API has.

crate::named_enum! {
    /// The state of a container.
    RunState {
        #[default]
        Created = "created",
        Dead = "dead",
        Exited = "exited",
        Paused = "paused",
        Removing = "removing",
        Restarting = "restarting",
        Running = "running",
    }

    /// Whether the daemon's node is in a swarm.
    Membership {
        #[default]
        Inactive = "inactive",
        Locked = "locked",
        Active = "active",
    }

    /// Whether the leader is in contact with a manager.
    Reachability {
        #[default]
        Unknown = "unknown",
        Reachable = "reachable",
        Unreachable = "unreachable",
    }

    /// The state and availability of the node that has a copy of a volume.
    CopyNodeState {
        #[default]
        Unknown = "unknown",
        Ready = "ready",
        Paused = "paused",
        Drained = "drained",
        Down = "down",
        Removed = "removed",
    }

    StandbyState {
        #[default]
        Unknown = "unknown",
        Incomplete = "incomplete",
        Current = "current",
        Behind = "behind",
        Promoting = "promoting",
        Reversing = "reversing",
        Restoring = "restoring",
        Removing = "removing",
        /// Its node has left the swarm for which it kept the copy. Only the CLI lists such a copy.
        Detached = "detached",
    }
}
