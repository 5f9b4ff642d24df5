//! Allows task traffic in firewalld, whose table other programs cannot change since version 2.2.
//!
//! The daemon binds its interfaces to the `trusted` zone in the runtime configuration. A zone of
//! its own would need a reload, which discards the administrator's runtime changes.
//!
//! `trusted` also accepts connections to every port of the host. A second nft table of the daemon
//! therefore restricts tasks to the ports that the default zone opens.

use super::chains::{Rule, Table, Verdict, words};
use crate::net::Names;
use crate::net::program::{self, ProgramError};

pub(super) const TABLE: &str = "inet firewalld";

/// Blocks all traffic during a reload and in panic mode.
pub(super) const PANIC_TABLE: &str = "inet firewalld_policy_drop";

pub(super) const TRUSTED: &str = "trusted";

/// The chain of the host ports table that holds the copied rules.
const PORTS_CHAIN: &str = "open_ports";

/// The zone to which the daemon's interfaces are bound.
pub(super) fn bound_zone<'a>(table: &'a Table, names: &Names) -> Option<&'a str> {
    let interfaces = format!("iifname \"{}*\"", names.link_prefix);
    rules(table).filter(|rule| rule.text.starts_with(&interfaces)).find_map(input_zone)
}

fn default_zone(table: &Table) -> Option<&str> {
    let dispatchers = table.chains.iter().filter(|it| it.name.starts_with("filter_INPUT"));
    dispatchers.flat_map(|it| &it.rules).filter(|rule| rule.matches_all).find_map(input_zone)
}

fn rules(table: &Table) -> impl Iterator<Item = &Rule> {
    table.chains.iter().flat_map(|chain| &chain.rules)
}

/// The zone whose input chain the rule jumps to.
fn input_zone(rule: &Rule) -> Option<&str> {
    let Verdict::Jump(chain) = &rule.verdict else { return None };
    chain.strip_prefix("filter_IN_").filter(|zone| !zone.starts_with("policy_"))
}

/// The arguments of `firewall-cmd` that `add` or `remove` the binding.
pub(super) fn binding_arguments(names: &Names, verb: &str) -> String {
    format!("--zone={TRUSTED} --{verb}-interface={}+", names.link_prefix)
}

pub(super) fn change_binding(names: &Names, verb: &str) -> Result<(), ProgramError> {
    let path = program::find("firewall-cmd").ok_or(ProgramError::Missing("firewall-cmd"))?;
    program::run(&path, &words(&binding_arguments(names, verb))).map(drop)
}

/// The family and name of the table that restricts tasks to the default zone's ports.
pub(super) fn host_ports_table(names: &Names) -> String {
    format!("inet host_ports_{}", names.table)
}

/// The default zone's rules that open a port to every source.
pub(super) fn open_ports(table: &Table) -> Vec<&str> {
    let chain = default_zone(table).and_then(|it| table.chain(&format!("filter_IN_{it}_allow")));
    let opens_port = |rule: &&Rule| {
        rule.verdict == Verdict::Accept
            && (rule.text.starts_with("tcp dport ") || rule.text.starts_with("udp dport "))
            && !rule.text.contains('@')
    };
    chain.iter().flat_map(|it| &it.rules).filter(opens_port).map(|it| it.text.as_str()).collect()
}

/// Whether the host ports table has exactly these rules.
pub(super) fn is_current(host_ports: &Table, open_ports: &[&str]) -> bool {
    let Some(chain) = host_ports.chain(PORTS_CHAIN) else { return false };
    chain.rules.iter().map(|rule| rule.text.as_str()).eq(open_ports.iter().copied())
        && host_ports.chain("input").is_some_and(|input| !input.rules.is_empty())
}

/// Renders a transaction that replaces the host ports table.
pub(super) fn render_host_ports(names: &Names, open_ports: &[&str]) -> String {
    let Names { link_prefix: prefix, mark, .. } = names;
    let (table, open_ports) = (host_ports_table(names), open_ports.join("\n\t\t"));
    let new = format!("iifname \"{prefix}*\" ct state new meta mark != {mark:#x}");
    format!(
        r"add table {table}
delete table {table}
table {table} {{
	chain {PORTS_CHAIN} {{
		{open_ports}
	}}
	chain input {{
		type filter hook input priority filter; policy accept;
		{new} jump {PORTS_CHAIN}
		{new} meta l4proto != icmp reject with icmpx type admin-prohibited
	}}
}}
"
    )
}
