//! Allows task traffic in the host's firewall. A drop in another program's table is final,
//! regardless of skep's own table.
//!
//! Where a chain blocks by default, through its policy or a catch-all rule, the daemon inserts
//! accept rules for task traffic directly before that point. The administrator's specific rules
//! still apply, and skep's table still controls access to tasks. firewalld is configured through
//! `firewall-cmd`.
//!
//! The daemon keeps no record of its rules. It recognises them by their text, and reconciles them
//! whenever a firewall changes.

mod active;
mod chains;
mod firewalld;
mod legacy;
mod nftables;
#[cfg(test)]
mod tests;

use std::os::fd::AsFd as _;

use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::inotify::Inotify;
use skep_base::error_chain;
use skep_os::poll;

pub use self::active::active_firewall;
use self::chains::{Hook, Syntax, Table, accept_rules};
use self::legacy::Iptables;
use super::{Names, Net, NetError, Result, TableState};
use crate::netlink::{NftEvents, nft_tables};

/// An iptables-legacy change that failed. The daemon does not repeat it, because each attempt
/// causes an inotify event and so another attempt.
#[derive(Debug)]
pub(super) struct FailedChange {
    commands: String,
    warning: String,
}

/// Reports changes of the packet rules in the namespace of the thread that opened it.
#[derive(Debug)]
pub(super) struct RuleEvents {
    nft: NftEvents,
    legacy: Option<Inotify>,
}

impl RuleEvents {
    pub(super) fn open() -> Result<Self> {
        let legacy = legacy::watch()
            .inspect_err(|err| log::warn!("cannot monitor changes of iptables-legacy: {err}"));
        Ok(Self { nft: NftEvents::open().map_err(NetError::Host)?, legacy: legacy.ok() })
    }

    /// Blocks until a table has been removed, or a table other than `own_table` has changed.
    pub(super) fn wait(&self, own_table: &str) -> Result<()> {
        loop {
            let sources = [Some(self.nft.as_fd()), self.legacy.as_ref().map(Inotify::as_fd)];
            let mut sources: Vec<_> = sources
                .into_iter()
                .flatten()
                .map(|it| PollFd::new(it, PollFlags::POLLIN))
                .collect();
            poll::wait(&mut sources, PollTimeout::NONE)
                .map_err(|errno| NetError::Watch(errno.into()))?;
            let lock_released = self.legacy.as_ref().is_some_and(|it| it.read_events().is_ok());
            if self.nft.take_changes(own_table).map_err(NetError::Host)?
                || (lock_released && legacy::is_in_use())
            {
                return Ok(());
            }
        }
    }
}

impl Net {
    /// Adds the missing rules for task traffic to the host's firewalls. Returns a warning for each
    /// failure. Services then stay reachable through the proxy, which needs no forwarding.
    pub(super) fn reconcile_firewalls(&self, state: &mut TableState) -> Vec<String> {
        if !state.installed {
            return Vec::new();
        }
        let mut warnings = match self.foreign_tables() {
            Ok(tables) => self.reconcile_nftables(&tables),
            Err(err) => vec![error_chain::format(&err)],
        };
        warnings.extend(self.reconcile_legacy(&mut state.failed_legacy_change));
        state.is_blocked = !warnings.is_empty();
        warnings.extend(self.apply_direct_routes(state).err().map(|err| error_chain::format(&err)));
        warnings
    }

    /// Undoes [`Self::reconcile_firewalls`].
    ///
    /// # Errors
    /// Returns the first failure, but still removes the rest.
    pub(super) fn remove_firewall_rules(&self) -> Result<()> {
        let tables = self.foreign_tables()?;
        let rules = accept_rules(&self.names, Syntax::Nft);
        let mut result = Ok(());
        for table in &tables {
            if table.name == firewalld::TABLE
                && firewalld::bound_zone(table, &self.names) == Some(firewalld::TRUSTED)
            {
                let unbound = firewalld::change_binding(&self.names, "remove");
                result = result.and(unbound.map_err(NetError::Firewall));
            }
            if table.is_owned {
                // Only the administrator can have added the rules to this table.
                continue;
            }
            let commands = nftables::delete_commands(table, &rules);
            let deleted = self.nft.apply("remove rules from the firewall", &commands);
            result = result.and(deleted.map_err(NetError::Nft));
        }
        result = result.and(self.restrict_host_ports(&tables, None));
        if let Some(iptables) = legacy::is_in_use().then(Iptables::find).flatten() {
            let rules = accept_rules(&self.names, Syntax::Iptables);
            let commands = iptables.table().map(|it| legacy::delete_commands(&it, &rules));
            let deleted = commands.and_then(|commands| iptables.apply(&commands));
            result = result.and(deleted.map_err(NetError::Firewall));
        }
        result
    }

    fn foreign_tables(&self) -> Result<Vec<Table>> {
        // Most nodes have no firewall, and starting nft is slow on a small board.
        if nft_tables().is_ok_and(|tables| tables.iter().all(|it| Names::is_table(&it.name))) {
            return Ok(Vec::new());
        }
        let mut tables = nftables::parse(&self.nft.ruleset().map_err(NetError::Nft)?);
        tables.retain(|it| !it.name.starts_with("inet skep") && it.name != firewalld::PANIC_TABLE);
        Ok(tables)
    }

    fn reconcile_nftables(&self, tables: &[Table]) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut uses_trusted_zone = false;
        for table in tables {
            if table.name != firewalld::TABLE {
                warnings.extend(self.insert_nft_rules(table));
                continue;
            }
            let zone = firewalld::bound_zone(table, &self.names);
            let needs_binding = zone.is_none() && table.blocking_chain(Hook::Forward).is_some();
            uses_trusted_zone = needs_binding || zone == Some(firewalld::TRUSTED);
            if uses_trusted_zone {
                warnings.extend(self.use_trusted_zone(tables, table, needs_binding));
            }
        }
        if !uses_trusted_zone && let Err(err) = self.restrict_host_ports(tables, None) {
            warnings.push(error_chain::format(&err));
        }
        warnings
    }

    /// Restricts the host's ports first, so that they are never open to tasks.
    fn use_trusted_zone(&self, tables: &[Table], table: &Table, bind: bool) -> Option<String> {
        let mut result = self.restrict_host_ports(tables, Some(&firewalld::open_ports(table)));
        if bind && result.is_ok() {
            result = firewalld::change_binding(&self.names, "add").map_err(NetError::Firewall);
        }
        let cause = error_chain::format(&result.err()?);
        let arguments = firewalld::binding_arguments(&self.names, "add");
        Some(format!("firewalld blocks task traffic: {cause} (run: firewall-cmd {arguments})"))
    }

    /// Updates the table that restricts tasks to `open_ports` of the host, or removes it.
    fn restrict_host_ports(&self, tables: &[Table], open_ports: Option<&[&str]>) -> Result<()> {
        let name = firewalld::host_ports_table(&self.names);
        let transaction = match (tables.iter().find(|table| table.name == name), open_ports) {
            (None, None) => return Ok(()),
            (Some(table), Some(ports)) if firewalld::is_current(table, ports) => return Ok(()),
            (Some(_), None) => format!("add table {name}\ndelete table {name}\n"),
            (_, Some(ports)) => firewalld::render_host_ports(&self.names, ports),
        };
        self.nft.apply("restrict access to the host's ports", &transaction).map_err(NetError::Nft)
    }

    fn insert_nft_rules(&self, table: &Table) -> Option<String> {
        let rules = accept_rules(&self.names, Syntax::Nft);
        let missing = table.missing(&rules);
        let cause = if table.is_owned {
            // Most firewalls accept loopback and established traffic, so only forwarding matters.
            missing.iter().find(|it| it.rule.hook != Hook::Input)?;
            "only the program that owns it can change it".to_owned()
        } else {
            let commands = nftables::insert_commands(table, &missing);
            error_chain::format(&self.nft.apply("allow task traffic", &commands).err()?)
        };
        let name = &table.name;
        let remedy: Vec<String> = missing
            .iter()
            .map(|it| format!("insert rule {name} {} {}", it.chain, it.rule.text))
            .collect();
        Some(format!(
            "the nft table \"{name}\" blocks task traffic: {cause} (add these rules to that \
             firewall's configuration: {})",
            remedy.join("; ")
        ))
    }

    fn reconcile_legacy(&self, failed: &mut Option<FailedChange>) -> Option<String> {
        if !legacy::is_in_use() {
            return None;
        }
        let Some(iptables) = Iptables::find() else {
            return Some(
                "this node has iptables-legacy rules that may block task traffic, but no \
                 iptables-legacy program to change them (run: apt install iptables, or apk add \
                 iptables-legacy)"
                    .to_owned(),
            );
        };
        let rules = accept_rules(&self.names, Syntax::Iptables);
        let commands = match iptables.table() {
            Ok(table) => legacy::insert_commands(&table.missing(&rules)),
            Err(err) => return Some(error_chain::format(&err)),
        };
        if failed.as_ref().is_none_or(|failed| failed.commands != commands) {
            *failed = iptables.apply(&commands).err().map(|err| {
                let remedy: Vec<_> =
                    commands.lines().map(|it| format!("iptables-legacy {it}")).collect();
                let warning = format!(
                    "iptables-legacy blocks task traffic: {} (run: {})",
                    error_chain::format(&err),
                    remedy.join("; ")
                );
                FailedChange { commands, warning }
            });
        }
        failed.as_ref().map(|failed| failed.warning.clone())
    }
}
