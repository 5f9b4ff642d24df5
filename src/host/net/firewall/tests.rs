//! Tests of the parsers and of the positions of the accept rules.

use std::path::Path;

use expect_test::expect;

use super::chains::{Syntax, accept_rules};
use super::{firewalld, legacy, nftables};
use crate::net::Names;

fn names() -> Names {
    let names = Names::new(Path::new("/var/lib/skep"));
    Names { link_prefix: "skabcd".to_owned(), mark: 0x5300_0001, ..names }
}

/// The commands for a forward chain with the policy `accept` and these rules.
fn nft_commands(rules: &[&str]) -> String {
    let rules: Vec<_> = rules.iter().zip(1..).map(|(it, n)| format!("{it} # handle {n}")).collect();
    let listing = format!(
        "table ip filter {{ # handle 1\nchain FORWARD {{ # handle 9\n\
         type filter hook forward priority filter; policy accept;\n{}\n}}\n}}",
        rules.join("\n")
    );
    let table = &nftables::parse(&listing)[0];
    nftables::insert_commands(table, &table.missing(&accept_rules(&names(), Syntax::Nft)))
}

fn legacy_commands(listing: &str) -> String {
    let rules = accept_rules(&names(), Syntax::Iptables);
    legacy::insert_commands(&legacy::parse(listing).missing(&rules))
}

#[test]
fn rules_go_before_a_catch_all_in_any_notation() {
    for catch_all in [
        "drop",
        "counter reject with icmp host-prohibited",
        "counter xt target \"REJECT\"",
        "counter # xt_REJECT",
        "/* the end */ counter drop",
        "log prefix \"not accept: \" level info drop comment \"the end\"",
        "ct state invalid,new drop",
    ] {
        let commands = nft_commands(&["ip daddr 192.0.2.8 drop", catch_all]);
        assert_eq!(commands.matches("FORWARD position 2 ").count(), 2, "{catch_all}: {commands}");
    }
}

#[test]
fn a_chain_that_does_not_block_by_default_is_left_alone() {
    for rules in [
        &["ct state invalid drop"][..],
        &["ct state != new drop"],
        &["limit rate 3/minute drop"],
        &["counter comment \"a drop b\""],
        &["accept", "drop"],
        &["jump FORWARD"],
        &["iifname \"skabcd*\" counter accept", "oifname \"skabcd*\" counter accept", "drop"],
    ] {
        assert_eq!(nft_commands(rules), "", "{rules:?}");
    }
    assert!(nftables::parse("rubbish\n}\nchain x {\ntable ip6 filter {").is_empty());
}

#[test]
fn rules_go_before_a_return_to_a_drop_policy() {
    assert_eq!(
        legacy_commands(":FORWARD DROP [0:0]\n-A FORWARD -j RETURN\n"),
        "-I FORWARD 1 -i skabcd+ -j ACCEPT\n-I FORWARD 1 -o skabcd+ -j ACCEPT\n"
    );
}

#[test]
fn rules_go_into_a_subchain_unless_another_hook_shares_it() {
    let listing = ":INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n:OUTPUT DROP [0:0]\n:last - [0:0]\n\
        -A FORWARD -j LOG\n-A FORWARD -j last\n-A OUTPUT -d 192.0.2.8/32 -j ACCEPT\n\
        -A last -p tcp -j DROP\n-A last -m comment --comment \"no \\\" -j ACCEPT\" -j REJECT\n";
    expect![[r"
        -I last 2 -i skabcd+ -j ACCEPT
        -I last 2 -o skabcd+ -j ACCEPT
        -A OUTPUT -o skabcd+ -j ACCEPT
        -I OUTPUT 1 -o lo -m mark --mark 0x53000001 -j ACCEPT
    "]]
    .assert_eq(&legacy_commands(listing));
    expect![[r"
        -I FORWARD 2 -i skabcd+ -j ACCEPT
        -I FORWARD 2 -o skabcd+ -j ACCEPT
        -I INPUT 1 -m mark --mark 0x53000001 -j ACCEPT
        -A OUTPUT -o skabcd+ -j ACCEPT
        -I OUTPUT 1 -o lo -m mark --mark 0x53000001 -j ACCEPT
    "]]
    .assert_eq(&legacy_commands(&format!("{listing}-A INPUT -j last\n")));
}

#[test]
fn reads_zones_and_ports_in_the_layout_of_firewalld_2() {
    let listing = "table inet firewalld { # progname firewalld
        flags owner,persist
        chain filter_INPUT_POLICIES { # handle 1
            iifname \"skabcd*\" jump filter_IN_policy_allow-host-ipv6 # handle 2
            iifname \"skabcd*\" jump filter_IN_trusted # handle 3
            iifname \"eth1\" jump filter_IN_home # handle 4
            jump filter_IN_policy_allow-host-ipv6 # handle 5
            jump filter_IN_public # handle 6
        }
        chain filter_IN_public_allow { # handle 7
            tcp dport 22 accept # handle 8
            ip saddr 192.0.2.9 tcp dport 5432 accept # handle 9
            tcp dport 21 ct helper set \"helper-ftp-tcp\" # handle 10
        }
    }";
    let table = &nftables::parse(listing)[0];
    assert!(table.is_owned);
    assert_eq!(firewalld::bound_zone(table, &names()), Some("trusted"));
    assert_eq!(firewalld::open_ports(table), ["tcp dport 22 accept"]);
}
