//! Coexistence with other programs' nftables chains. A drop in any of them is final, regardless of
//! skep's table.
//!
//! Docker and most firewalls drop forwarded packets by default. Like Docker, the daemon adds accept
//! rules for its own interfaces. They are appended to the chain, so the user's drop rules still
//! apply, and skep's table still controls access to tasks.

use super::nft::Nft;
use super::{Names, Net, NftError, Table};
use crate::base::chain;

/// A chain for forwarded IPv4 packets.
#[derive(Debug, PartialEq, Eq)]
struct Chain {
    /// Family, table and chain.
    name: String,
    /// The chain's policy is `drop`.
    drops: bool,
    /// Handles of the rules that match skep's interfaces.
    ours: Vec<String>,
}

impl Net {
    /// Adds accept rules for task traffic to other programs' forward chains whose policy is `drop`.
    /// Returns a warning for each failure.
    pub(super) fn let_forwarded(&self, table: &Table) -> Vec<String> {
        if !table.wanted {
            return Vec::new();
        }
        let chains = match chains(&self.nft, &self.names) {
            Ok(chains) => chains,
            Err(err) => return vec![chain::text(&err)],
        };
        let closed = chains.iter().filter(|it| it.drops && it.ours.is_empty());
        let open = |Chain { name, .. }: &Chain| {
            let links = &self.names.link_prefix;
            let rule = |end| format!("add rule {name} {end}ifname \"{links}*\" counter accept\n");
            let done = self.nft.apply("allow task traffic", &(rule("i") + &rule("o")));
            let told = |err| {
                format!(
                    "tasks have no external connectivity: the nft chain \"{name}\" of another \
                     program drops forwarded packets: {} (allow traffic from and to the \
                     interfaces {links}*)",
                    chain::text(&err)
                )
            };
            done.err().map(told)
        };
        closed.filter_map(open).collect()
    }

    /// Removes the rules added by [`Self::let_forwarded`].
    pub(super) fn forward_no_more(&self) -> Result<(), NftError> {
        let delete = |chain: &Chain| -> String {
            let Chain { name, ours, .. } = chain;
            ours.iter().map(|handle| format!("delete rule {name} handle {handle}\n")).collect()
        };
        let rules: String = chains(&self.nft, &self.names)?.iter().map(delete).collect();
        self.nft.apply("remove rules from other programs' chains", &rules)
    }
}

fn chains(nft: &Nft, names: &Names) -> Result<Vec<Chain>, NftError> {
    let found = read(&nft.list(&["ruleset"])?, &names.link_prefix);
    let own = format!("inet {} ", names.table);
    Ok(found.into_iter().filter(|chain| !chain.name.starts_with(&own)).collect())
}

/// Parses the IPv4 forward chains from the output of `nft -a list ruleset`.
fn read(listing: &str, links: &str) -> Vec<Chain> {
    let named = format!("ifname \"{links}*\"");
    let (mut table, mut chain) = ("", "");
    let mut found: Vec<Chain> = Vec::new();
    for line in listing.lines().map(str::trim) {
        let words = || line.split(" {").next().unwrap_or_default();
        if line.starts_with("table ") {
            table = words().trim_start_matches("table ");
        } else if line.starts_with("chain ") {
            chain = words().trim_start_matches("chain ");
        } else if line.contains("hook forward") {
            if table.starts_with("ip ") || table.starts_with("inet ") {
                let drops = line.contains("policy drop");
                found.push(Chain { name: format!("{table} {chain}"), drops, ours: Vec::new() });
            }
        } else if let Some((rule, handle)) = line.rsplit_once(" # handle ")
            && rule.contains(&named)
            && let Some(last) = found.last_mut()
            && last.name == format!("{table} {chain}")
        {
            last.ours.push(handle.to_owned());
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
        let chain = |name: &str, drops, ours: &[&str]| Chain {
            name: name.to_owned(),
            drops,
            ours: ours.iter().map(|it| (*it).to_owned()).collect(),
        };
        let found =
            [chain("ip filter FORWARD", true, &["4", "5"]), chain("inet skep forward", false, &[])];
        assert_eq!(read(listing, "skabcd"), found);
        assert_eq!(read("rubbish", "skabcd"), []);
    }
}
