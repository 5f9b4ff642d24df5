//! Reads and changes other programs' nftables tables, including those of iptables-nft.

use super::chains::{AcceptRule, Chain, Hook, Insertion, Rule, Table, Verdict, words};

/// Parses the tables that see IPv4 packets from the output of `nft -ast list ruleset`.
pub(super) fn parse(listing: &str) -> Vec<Table> {
    let mut tables: Vec<Table> = Vec::new();
    let mut in_chain = false;
    for line in listing.lines().map(str::trim) {
        let header = |keyword| Some(line.strip_prefix(keyword)?.split(" {").next()?.to_owned());
        if let Some(name) = header("table ") {
            tables.push(Table { name, ..Table::default() });
            continue;
        }
        let Some(table) = tables.last_mut() else { continue };
        if let Some(name) = header("chain ") {
            table.chains.push(Chain { name, ..Chain::default() });
            in_chain = true;
        } else if line == "}" {
            in_chain = false;
        } else if let Some(chain) = table.chains.last_mut().filter(|_| in_chain) {
            parse_chain_line(chain, line);
        } else if line.starts_with("flags ") && line.contains("owner") {
            table.is_owned = true;
        }
    }
    tables.retain(|table| table.name.starts_with("ip ") || table.name.starts_with("inet "));
    tables
}

fn parse_chain_line(chain: &mut Chain, line: &str) {
    if let Some(definition) = line.strip_prefix("type filter hook ") {
        chain.hook = match definition.split(' ').next() {
            Some("input") => Some(Hook::Input),
            Some("forward") => Some(Hook::Forward),
            Some("output") => Some(Hook::Output),
            _ => None,
        };
        chain.drops = definition.contains("policy drop");
    } else if let Some((text, handle)) = line.rsplit_once(" # handle ")
        && let Ok(id) = handle.parse()
    {
        let (verdict, matches_all) = classify(&words(text));
        chain.rules.push(Rule { text: text.to_owned(), id, verdict, matches_all });
    }
}

/// Returns a rule's verdict, and whether it applies to every new connection. nft prints iptables'
/// extensions in several ways, depending on its version and build options.
fn classify(mut words: &[&str]) -> (Verdict, bool) {
    let mut matches_all = true;
    loop {
        words = match words {
            [] => return (Verdict::Continue, matches_all),
            ["accept", ..] => return (Verdict::Accept, matches_all),
            ["return", ..] => return (Verdict::Return, matches_all),
            ["drop" | "reject" | "xt_REJECT", ..]
            | ["xt", "target", "REJECT" | "\"REJECT\"", ..] => {
                return (Verdict::Block, matches_all);
            }
            ["jump" | "goto", chain, ..] => {
                return (Verdict::Jump((*chain).to_owned()), matches_all);
            }
            ["ct", "state", states, rest @ ..] if states.contains("new") => rest,
            ["counter" | "log" | "#" | "xt_comment", rest @ ..]
            | ["comment" | "prefix" | "level" | "flags" | "group" | "name", _, rest @ ..]
            | ["xt", "match", "comment" | "\"comment\"", rest @ ..] => rest,
            ["/*", rest @ ..] => rest.splitn(2, |word| *word == "*/").nth(1).unwrap_or_default(),
            [_, rest @ ..] => {
                matches_all = false;
                rest
            }
        };
    }
}

/// The nft commands that add the missing rules, one per line.
pub(super) fn insert_commands(table: &Table, missing: &[Insertion<'_>]) -> String {
    let command = |Insertion { chain, before, rule }: &Insertion<'_>| match before {
        Some(handle) => {
            format!("insert rule {} {chain} position {handle} {}\n", table.name, rule.text)
        }
        None => format!("add rule {} {chain} {}\n", table.name, rule.text),
    };
    missing.iter().map(command).collect()
}

/// The nft commands that delete the daemon's rules.
pub(super) fn delete_commands(table: &Table, rules: &[AcceptRule]) -> String {
    let command = |(chain, rule): &(&str, &Rule)| {
        format!("delete rule {} {chain} handle {}\n", table.name, rule.id)
    };
    table.installed(rules).iter().map(command).collect()
}
