//! Coexistence with other programs' nftables chains. A drop in any of them is final, regardless of
//! skep's table.
//!
//! Docker and most firewalls drop forwarded packets by default. Like Docker, the daemon adds accept
//! rules for its own interfaces. They are appended to the chain, so the user's drop rules still
//! apply, and skep's table still controls access to tasks.

use super::nft::Nft;
use super::{Names, Net, NftError, TableState};
use crate::base::error_chain;

/// A chain for forwarded IPv4 packets.
#[derive(Debug, PartialEq, Eq)]
struct Chain {
    /// Family, table and chain.
    name: String,
    /// The chain's policy is `drop`.
    drops: bool,
    /// Handles of the rules that match skep's interfaces.
    own_handles: Vec<String>,
}

impl Net {
    /// Adds accept rules for task traffic to other programs' forward chains whose policy is `drop`.
    /// Returns a warning for each failure.
    pub(super) fn allow_forwarding(&self, table: &TableState) -> Vec<String> {
        if !table.installed {
            return Vec::new();
        }
        let found_chains = match foreign_chains(&self.nft, &self.names) {
            Ok(found_chains) => found_chains,
            Err(err) => return vec![error_chain::format(&err)],
        };
        let blocking = found_chains.iter().filter(|it| it.drops && it.own_handles.is_empty());
        let add_rules = |Chain { name, .. }: &Chain| {
            let prefix = &self.names.link_prefix;
            let rule = |direction| {
                format!("add rule {name} {direction}ifname \"{prefix}*\" counter accept\n")
            };
            let result = self.nft.apply("allow task traffic", &(rule("i") + &rule("o")));
            let warning = |err| {
                format!(
                    "tasks have no external connectivity: the nft chain \"{name}\" of another \
                     program drops forwarded packets: {} (allow traffic from and to the \
                     interfaces {prefix}*)",
                    error_chain::format(&err)
                )
            };
            result.err().map(warning)
        };
        blocking.filter_map(add_rules).collect()
    }

    /// Removes the rules added by [`Self::allow_forwarding`].
    pub(super) fn remove_forward_rules(&self) -> Result<(), NftError> {
        let delete = |chain: &Chain| -> String {
            let Chain { name, own_handles, .. } = chain;
            own_handles
                .iter()
                .map(|handle| format!("delete rule {name} handle {handle}\n"))
                .collect()
        };
        let rules: String = foreign_chains(&self.nft, &self.names)?.iter().map(delete).collect();
        self.nft.apply("remove rules from other programs' chains", &rules)
    }
}

fn foreign_chains(nft: &Nft, names: &Names) -> Result<Vec<Chain>, NftError> {
    let found = parse_forward_chains(&nft.list(&["ruleset"])?, &names.link_prefix);
    let own_table = format!("inet {} ", names.table);
    Ok(found.into_iter().filter(|chain| !chain.name.starts_with(&own_table)).collect())
}

/// Parses the IPv4 forward chains from the output of `nft -a list ruleset`.
fn parse_forward_chains(listing: &str, prefix: &str) -> Vec<Chain> {
    let pattern = format!("ifname \"{prefix}*\"");
    let (mut table, mut chain) = ("", "");
    let mut found: Vec<Chain> = Vec::new();
    for line in listing.lines().map(str::trim) {
        let header = || line.split(" {").next().unwrap_or_default();
        if line.starts_with("table ") {
            table = header().trim_start_matches("table ");
        } else if line.starts_with("chain ") {
            chain = header().trim_start_matches("chain ");
        } else if line.contains("hook forward") {
            if table.starts_with("ip ") || table.starts_with("inet ") {
                let drops = line.contains("policy drop");
                found.push(Chain {
                    name: format!("{table} {chain}"),
                    drops,
                    own_handles: Vec::new(),
                });
            }
        } else if let Some((rule, handle)) = line.rsplit_once(" # handle ")
            && rule.contains(&pattern)
            && let Some(last) = found.last_mut()
            && last.name == format!("{table} {chain}")
        {
            last.own_handles.push(handle.to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_forward_chains_and_own_rules() {
        let listing = "table ip filter { # handle 1
            \tchain DOCKER-USER { # handle 2
            \t\tiifname \"skabcd*\" drop # handle 9
            \t}
            \tchain FORWARD { # handle 3
            \t\ttype filter hook forward priority filter; policy drop;
            \t\tiifname \"skabcd*\" counter packets 0 bytes 0 accept # handle 4
            \t\toifname \"skabcd*\" counter packets 0 bytes 0 accept # handle 5
            \t\toifname \"docker0\" counter packets 0 bytes 0 accept # handle 6
            \t}
            }
            table ip6 filter { # handle 2
            \tchain FORWARD { # handle 1
            \t\ttype filter hook forward priority filter; policy drop;
            \t}
            }
            table inet skep { # handle 7
            \tchain forward { # handle 1
            \t\ttype filter hook forward priority filter; policy accept;
            \t}
            }";
        let chain = |name: &str, drops, own_handles: &[&str]| Chain {
            name: name.to_owned(),
            drops,
            own_handles: own_handles.iter().map(|it| (*it).to_owned()).collect(),
        };
        let found =
            [chain("ip filter FORWARD", true, &["4", "5"]), chain("inet skep forward", false, &[])];
        assert_eq!(parse_forward_chains(listing, "skabcd"), found);
        assert_eq!(parse_forward_chains("rubbish", "skabcd"), []);
    }
}
