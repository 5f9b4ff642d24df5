//! A model of another program's filter table, shared by nftables and iptables-legacy, and the
//! decision where to insert accept rules in it. No I/O.

use crate::net::Names;

/// The kernel's limit for nested jumps. Deeper chains are not examined.
const JUMP_DEPTH_MAX: usize = 16;

/// The hook of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    Input,
    Forward,
    Output,
}

/// What a rule does with the packets that it matches.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    /// `drop` or `reject`.
    Block,
    Return,
    /// `jump` or `goto`.
    Jump(String),
    Continue,
}

#[derive(Debug)]
pub(super) struct Rule {
    /// The rule in the syntax of its backend, without counter values.
    pub text: String,
    /// The nft handle, or the iptables rule number.
    pub id: usize,
    pub verdict: Verdict,
    /// The rule matches every new connection.
    pub matches_all: bool,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    pub name: String,
    pub hook: Option<Hook>,
    /// The policy is `drop`.
    pub drops: bool,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    /// For nftables, the family and the name.
    pub name: String,
    /// The table has the `owner` flag: only the program that created it can change it.
    pub is_owned: bool,
    pub chains: Vec<Chain>,
}

/// Where an accept rule belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    /// Directly before the catch-all drop, so that the administrator's specific rules still apply.
    Last,
    /// At the start of a base chain that blocks any packet.
    First,
}

/// A rule that task traffic needs, written as its backend lists it.
#[derive(Debug)]
pub(super) struct AcceptRule {
    pub hook: Hook,
    placement: Placement,
    pub text: String,
}

/// A missing rule and its position.
#[derive(Debug)]
pub(super) struct Insertion<'a> {
    pub chain: &'a str,
    /// The ID of the rule that will follow it; `None` to append.
    pub before: Option<usize>,
    pub rule: &'a AcceptRule,
}

/// The rule syntax of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Nft,
    Iptables,
}

/// The rules that a daemon's tasks need. None of them accepts a new connection to a port of the
/// host: only packets that the daemon's table diverts to the proxy have the mark.
pub(super) fn accept_rules(names: &Names, syntax: Syntax) -> [AcceptRule; 5] {
    let Names { link_prefix: prefix, mark, .. } = names;
    let (from_task, to_task, marked, loopback, accept) = match syntax {
        Syntax::Nft => (
            format!("iifname \"{prefix}*\""),
            format!("oifname \"{prefix}*\""),
            format!("meta mark {mark:#x}"),
            "oifname \"lo\"",
            "counter accept",
        ),
        Syntax::Iptables => (
            format!("-i {prefix}+"),
            format!("-o {prefix}+"),
            format!("-m mark --mark {mark:#x}"),
            "-o lo",
            "-j ACCEPT",
        ),
    };
    let rule = |hook, placement, matches: &str| AcceptRule {
        hook,
        placement,
        text: format!("{matches} {accept}"),
    };
    [
        rule(Hook::Forward, Placement::Last, &from_task),
        rule(Hook::Forward, Placement::Last, &to_task),
        rule(Hook::Input, Placement::Last, &marked),
        rule(Hook::Output, Placement::Last, &to_task),
        // The proxy reinjects the tasks' SYNs. Oracle Cloud's images reject those for the resolver,
        // because its address is link-local.
        rule(Hook::Output, Placement::First, &format!("{loopback} {marked}")),
    ]
}

/// What happens to a packet that matches no specific rule.
enum Outcome<'a> {
    Accepted,
    /// Blocked by the rule with this ID, or by the policy.
    Blocked(&'a Chain, Option<usize>),
    Returned,
}

impl Table {
    pub(super) fn chain(&self, name: &str) -> Option<&Chain> {
        self.chains.iter().find(|chain| chain.name == name)
    }

    fn base_chains(&self, hook: Hook) -> impl Iterator<Item = &Chain> {
        self.chains.iter().filter(move |chain| chain.hook == Some(hook))
    }

    /// The first base chain of this hook that blocks packets by default.
    pub(super) fn blocking_chain(&self, hook: Hook) -> Option<&Chain> {
        self.base_chains(hook).find(|base| self.catch_all(base, "").is_some())
    }

    /// The rules that this table lacks. Apply them in order: in each chain, later positions come
    /// first, so that iptables' rule numbers stay valid.
    pub(super) fn missing<'a>(&'a self, rules: &'a [AcceptRule]) -> Vec<Insertion<'a>> {
        let mut missing = Vec::new();
        for rule in rules {
            for base in self.base_chains(rule.hook) {
                let position = match rule.placement {
                    Placement::Last => self.catch_all(base, &rule.text),
                    Placement::First => self.start_if_blocking(base, &rule.text),
                };
                missing.extend(position.map(|(chain, before)| Insertion {
                    chain: &chain.name,
                    before,
                    rule,
                }));
            }
        }
        missing
    }

    /// The rules of this table that are among `rules`, with their chains.
    pub(super) fn installed<'a>(&'a self, rules: &[AcceptRule]) -> Vec<(&'a str, &'a Rule)> {
        let mut found = Vec::new();
        for chain in &self.chains {
            let own =
                chain.rules.iter().filter(|rule| rules.iter().any(|own| own.text == rule.text));
            found.extend(own.map(|rule| (chain.name.as_str(), rule)));
        }
        found
    }

    /// The position of the catch-all drop of a base chain, unless the rule `accept` precedes it.
    fn catch_all<'a>(
        &'a self,
        base: &'a Chain,
        accept: &str,
    ) -> Option<(&'a Chain, Option<usize>)> {
        match self.evaluate(base, base, accept, JUMP_DEPTH_MAX) {
            Outcome::Accepted => None,
            Outcome::Blocked(chain, before) => Some((chain, before)),
            Outcome::Returned => {
                // No packet reaches a rule after an unconditional `return`.
                let end =
                    base.rules.iter().find(|it| it.matches_all && it.verdict == Verdict::Return);
                base.drops.then_some((base, end.map(|rule| rule.id)))
            }
        }
    }

    fn evaluate<'a>(
        &'a self,
        base: &Chain,
        chain: &'a Chain,
        accept: &str,
        depth: usize,
    ) -> Outcome<'a> {
        for rule in &chain.rules {
            if rule.text == accept {
                return Outcome::Accepted;
            }
            let blocked = Outcome::Blocked(chain, Some(rule.id));
            match &rule.verdict {
                _ if !rule.matches_all => {}
                Verdict::Accept => return Outcome::Accepted,
                Verdict::Block => return blocked,
                Verdict::Return => break,
                Verdict::Jump(name) => {
                    let Some(target) = self.chain(name).filter(|_| depth > 0) else { continue };
                    match self.evaluate(base, target, accept, depth - 1) {
                        Outcome::Returned => {}
                        // In a shared chain, a rule for forwarding would also open the host's
                        // ports.
                        Outcome::Blocked(inner, _) if self.is_shared(base, inner) => {
                            return blocked;
                        }
                        outcome => return outcome,
                    }
                }
                Verdict::Continue => {}
            }
        }
        Outcome::Returned
    }

    fn start_if_blocking<'a>(
        &self,
        base: &'a Chain,
        accept: &str,
    ) -> Option<(&'a Chain, Option<usize>)> {
        let blocks = |chain: &&Chain| {
            chain.drops || chain.rules.iter().any(|rule| rule.verdict == Verdict::Block)
        };
        let is_missing = base.rules.iter().all(|rule| rule.text != accept);
        (is_missing && self.reachable(base).iter().any(blocks))
            .then(|| (base, base.rules.first().map(|rule| rule.id)))
    }

    /// Whether packets of a hook other than that of `base` can reach `chain`.
    fn is_shared(&self, base: &Chain, chain: &Chain) -> bool {
        let mut others = self.chains.iter().filter(|it| it.hook.is_some() && it.hook != base.hook);
        others.any(|other| self.reachable(other).iter().any(|it| it.name == chain.name))
    }

    /// `base` and every chain that it can jump to, directly or not.
    fn reachable<'a>(&'a self, base: &'a Chain) -> Vec<&'a Chain> {
        let mut found = vec![base];
        let mut next = 0;
        while let Some(&chain) = found.get(next) {
            for rule in &chain.rules {
                if let Verdict::Jump(name) = &rule.verdict
                    && found.iter().all(|it| it.name != *name)
                {
                    found.extend(self.chain(name));
                }
            }
            next += 1;
        }
        found
    }
}

/// Splits a rule at spaces. A quoted string, such as a comment, is one word.
pub(super) fn words(rule: &str) -> Vec<&str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_separator = |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        c == ' ' && !is_quoted
    };
    rule.split(is_separator).filter(|word| !word.is_empty()).collect()
}
