//! Compares each type of value with the text that released versions store.

use std::fmt::Debug;

use super::*;
use crate::dependency::Condition;
use crate::service::Labels;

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
    check(&API_VIEW, ApiView::Cluster, "skep.api.view=cluster");
    check(&PINNED, false, "skep.pinned=false");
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
    let entries = [(KILL_SWITCH.name, "many"), (ALLOWED_SUBNETS.name, "lan,10.0.0.0/8")];
    let labels = Labels::from(entries.map(|(key, text)| (key.to_owned(), text.to_owned())));
    assert_eq!(KILL_SWITCH.get(&labels), None);
    assert!(KILL_SWITCH.is_set(&labels));
    assert_eq!(
        ALLOWED_SUBNETS.get(&labels),
        Some(vec![Subnet::parse_block("10.0.0.0/8").unwrap()])
    );
}
