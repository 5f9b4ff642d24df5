//! Compares each type of value with the text that released versions store.

use std::fmt::Debug;

use super::*;
use crate::dependency::Condition;

fn check<T: Value + Clone + Debug + PartialEq>(label: &Label<T>, value: T, entry: &str) {
    let (key, text) = entry.split_once('=').unwrap();
    let released = Labels::from([(key.to_owned(), text.to_owned())]);
    assert_eq!(label.get(&released), Some(value.clone()));
    let mut written = Labels::new();
    label.set(&mut written, value);
    assert_eq!(written, released);
}

#[test]
fn values_have_their_released_texts() {
    check(&ONE_OFF, OneOff(true), "com.docker.compose.oneoff=True");
    check(&ONE_OFF, OneOff(false), "com.docker.compose.oneoff=False");
    check(&DEPENDENCIES_CHECKSUM, Checksum(0xbeef), "skep.stack.dependencies=0000beef");
    check(&RESTORED, RestoredTag::Own, "skep.restored=true");
    check(&RESTORED, RestoredTag::Shared, "skep.restored=shared-tag");
    check(&EXPOSE, vec!["80".into(), "53/udp".into()], "skep.expose=80,53/udp");
    check(&API_VIEW, ApiView::Cluster, "skep.api.view=cluster");
    check(&NETWORK_JOINED, Present, "skep.network-joined=true");
    check(&PINNED, false, "skep.pinned=false");
    check(&MOVES, 3, "skep.data.moves=3");
    check(&FAILOVER_AFTER, Span::from_secs(120), "skep.standby.failover-after=2m0s");
    let addresses = vec![Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(10, 0, 0, 3)];
    check(&RESERVED_ADDRESSES, addresses, "skep.reserved-addresses=10.0.0.2,10.0.0.3");
    let dependency = |service: &str, condition, required: bool| Dependency {
        service: service.to_owned(),
        condition,
        required,
        restart: !required,
    };
    check(
        &DEPENDS_ON,
        vec![
            dependency("db", Condition::Healthy, true),
            dependency("a", Condition::Started, false),
        ],
        "com.docker.compose.depends_on=db:service_healthy:false,a:service_started:true:optional",
    );
}

#[test]
fn an_invalid_value_or_item_is_left_out() {
    let entries = [(MOVES.name, "many"), (ALLOWED_SUBNETS.name, "lan,10.0.0.0/8")];
    let labels = Labels::from(entries.map(|(key, text)| (key.to_owned(), text.to_owned())));
    assert_eq!(MOVES.get(&labels), None);
    assert!(MOVES.is_set(&labels));
    assert_eq!(
        ALLOWED_SUBNETS.get(&labels),
        Some(vec![Subnet::parse_block("10.0.0.0/8").unwrap()])
    );
}
