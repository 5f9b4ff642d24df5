//! Applies the `--*-add` and `--*-rm` flags of `service update` to a spec's lists.
//!
//! Existing entries keep their order and new ones are appended. Reordering would change the spec
//! and replace every task, and the order of name servers is significant. (Docker sorts most lists.)

use skep_model::engine::Labels;
use skep_model::engine::container_spec::Privileges;
use skep_model::engine::service::PortConfig;
use skep_model::engine::task::{DiscreteGenericResource, GenericResource};
use skep_model::resource::Generic;

use crate::input::environment;
use crate::parse::port::Removal;

/// Removes by key, then adds `K=V`, so a key that is in both lists is kept.
pub(crate) fn map(map: &mut Labels, remove: &[String], add: &[String]) {
    for key in remove {
        map.remove(key);
    }
    map.extend(super::flags::labels(add));
}

/// Edits environment variables, keyed by name.
pub(crate) fn env(list: &mut Vec<String>, remove: &[String], add: &[String]) {
    for variable in add {
        let inherited = std::env::var(variable).ok().map(|value| format!("{variable}={value}"));
        let new = if variable.contains('=') { None } else { inherited };
        environment::upsert(list, new.unwrap_or_else(|| variable.clone()));
    }
    list.retain(|variable| {
        let name = environment::name(variable);
        let added = add.iter().any(|new| environment::name(new) == name);
        added || !remove.iter().any(|key| key == name)
    });
}

/// Edits a list of plain values.
pub(crate) fn values(list: &mut Vec<String>, remove: &[String], add: &[String]) {
    for value in add {
        if !list.contains(value) {
            list.push(value.clone());
        }
    }
    list.retain(|value| !remove.contains(value));
}

/// Replaces the entry for which `is_same` holds with `new`, or appends `new`.
fn upsert<T>(list: &mut Vec<T>, new: T, is_same: impl Fn(&T, &T) -> bool) {
    match list.iter().position(|old| is_same(old, &new)) {
        Some(index) => list[index] = new,
        None => list.push(new),
    }
}

/// Removes the items with these keys. Each added item then replaces the one with its key, if any.
///
/// Removing and adding one key replaces its item. For a mount, Docker drops both, and the service
/// then writes its data to the container.
pub(crate) fn keyed<T: Clone>(
    list: &mut Vec<T>,
    remove: &[String],
    add: &[T],
    key: fn(&T) -> &String,
) {
    list.retain(|item| !remove.contains(key(item)));
    for new in add {
        upsert(list, new.clone(), |old, new| key(old) == key(new));
    }
}

/// Edits ports, removing by target port and protocol. Publishing a port twice is an error. Adding
/// an existing entry changes nothing, even if the cluster assigns its number.
pub(crate) fn ports(
    list: &mut Vec<PortConfig>,
    remove: &[Vec<Removal>],
    add: &[Vec<PortConfig>],
) -> Result<(), String> {
    list.retain(|port| !remove.iter().flatten().any(|removal| removal.matches(port)));
    for new in add.iter().flatten() {
        if list.iter().any(|old| satisfies(old, new)) {
            continue;
        }
        let is_same = |old: &&PortConfig| {
            new.published_port != 0
                && old.published_port == new.published_port
                && old.protocol == new.protocol
                && old.host_ip == new.host_ip
                && old.interface == new.interface
        };
        if let Some(old) = list.iter().find(is_same) {
            return Err(format!(
                "conflicting port mapping between {}:{}/{} and {}:{}/{}",
                new.published_port,
                new.target_port,
                new.protocol,
                old.published_port,
                old.target_port,
                old.protocol
            ));
        }
        list.push(new.clone());
    }
    Ok(())
}

/// Whether an existing port already has the requested settings. A request without a source accepts
/// the source that the port has. The daemon omits the source `client`, which is the default.
fn satisfies(existing: &PortConfig, requested: &PortConfig) -> bool {
    let has_source =
        requested.source.is_empty() || (requested.source == "client" && existing.source.is_empty());
    let source = if has_source { &existing.source } else { &requested.source };
    *existing == PortConfig { source: source.clone(), ..requested.clone() }
}

/// Edits security options, keyed by name.
pub(crate) fn security_options(
    current: &mut Option<Privileges>,
    remove: &[String],
    add: &[String],
) -> Result<(), String> {
    let privileges = current.get_or_insert_default();
    remove.iter().try_for_each(|option| privileges.remove_option(option))?;
    add.iter().try_for_each(|option| privileges.apply_option(option))?;
    current.take_if(|it| *it == Privileges::default());
    Ok(())
}

/// Edits generic resource reservations: added as `KIND=COUNT`, removed by kind.
pub(crate) fn generic(
    list: &mut Vec<GenericResource>,
    remove: &[String],
    add: &[String],
) -> Result<(), String> {
    let has_kind = |resource: &GenericResource, kind: &str| {
        resource.discrete_resource_spec.as_ref().is_some_and(|counted| counted.kind == kind)
    };
    let parsed = Generic::parse(add)
        .map_err(|text| format!("invalid generic resource specification: {text}"))?;
    for resource in parsed {
        let (kind, count) = match resource {
            Generic::Count { kind, count } => (kind, count),
            Generic::Named { kind, value } => {
                return Err(format!(
                    "invalid generic-resource request `{kind}={value}`, Named Generic Resources is \
                     not supported for service create or update"
                ));
            }
        };
        let value = i64::try_from(count).unwrap_or(i64::MAX);
        let is_same = |old: &_, _: &_| has_kind(old, &kind);
        let discrete_resource_spec = Some(DiscreteGenericResource { kind: kind.clone(), value });
        upsert(
            list,
            GenericResource { discrete_resource_spec, ..GenericResource::default() },
            is_same,
        );
    }
    for kind in remove {
        let before = list.len();
        list.retain(|old| !has_kind(old, kind));
        if list.len() == before {
            return Err(format!("could not find generic-resource `{kind}` to remove it"));
        }
    }
    Ok(())
}

/// Extra hosts, `ip name name…`: added as `name:ip`, removed by name or `name:ip`.
pub(crate) fn hosts(list: &mut Vec<String>, remove: &[String], add: &[String]) {
    for text in remove {
        let (name, ip) = match text.split_once([':', '=']) {
            Some((name, ip)) => (name, Some(ip)),
            None => (text.as_str(), None),
        };
        list.retain_mut(|line| {
            let mut words = line.split_whitespace();
            let address = words.next().unwrap_or("").to_owned();
            if ip.is_some_and(|ip| ip != address) {
                return true;
            }
            let remaining: Vec<&str> = words.filter(|word| *word != name).collect();
            let has_names = !remaining.is_empty();
            let new = format!("{address} {}", remaining.join(" "));
            *line = new;
            has_names
        });
    }
    for text in add {
        if let Some(line) = super::create::host(text)
            && !list.contains(&line)
        {
            list.push(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::engine::container_spec::Mount;

    use super::*;
    use crate::parse::port;

    fn texts(list: &[&str]) -> Vec<String> {
        list.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn string_entries_are_added_and_removed() {
        let mut env = texts(&["A=1", "B=2", "C=3"]);
        self::env(&mut env, &texts(&["C", "B"]), &texts(&["A=9", "B=8"]));
        assert_eq!(env, ["A=9", "B=8"]);
        self::env(&mut env, &[], &texts(&["A=9"]));
        assert_eq!(env, ["A=9", "B=8"], "an unchanged spec replaces no tasks");
        let mut twice = texts(&["A=1", "B=2", "A=3"]);
        self::env(&mut twice, &[], &texts(&["A=4", "C=5"]));
        assert_eq!(twice, ["A=4", "B=2", "C=5"]);
        let mut groups = texts(&["b", "a"]);
        values(&mut groups, &texts(&["b"]), &texts(&["c", "a"]));
        assert_eq!(groups, ["a", "c"]);
        let mut servers = texts(&["192.0.2.53", "1.1.1.1"]);
        values(&mut servers, &[], &[]);
        assert_eq!(servers, ["192.0.2.53", "1.1.1.1"], "name server order is preserved");
        let mut hosts = texts(&["10.0.0.1 a b", "10.0.0.2 a"]);
        self::hosts(&mut hosts, &texts(&["a:10.0.0.1", "b"]), &texts(&["c:10.0.0.3"]));
        assert_eq!(hosts, ["10.0.0.2 a", "10.0.0.3 c"]);
    }

    #[test]
    fn generic_resources_are_updated_and_removed_by_kind() {
        let mut list = Vec::new();
        generic(&mut list, &[], &texts(&["gpu=1", "cam=2"])).unwrap();
        let before = list.clone();
        generic(&mut list, &[], &texts(&["cam=2"])).unwrap();
        assert_eq!(list, before, "an unchanged spec replaces no tasks");
        generic(&mut list, &texts(&["cam"]), &texts(&["gpu=3"])).unwrap();
        let counted = list.iter().filter_map(|it| it.discrete_resource_spec.as_ref());
        assert_eq!(
            counted.map(|it| (it.kind.as_str(), it.value)).collect::<Vec<_>>(),
            [("gpu", 3)]
        );
        let missing = generic(&mut list, &texts(&["cam"]), &[]).unwrap_err();
        assert_eq!(missing, "could not find generic-resource `cam` to remove it");
        let named = generic(&mut list, &[], &texts(&["gpu=u1"])).unwrap_err();
        assert!(named.starts_with("invalid generic-resource request `gpu=u1`, Named"), "{named}");
    }

    #[test]
    fn a_mount_that_is_removed_and_added_is_replaced() {
        let mount =
            |source: &str| Mount { source: source.into(), target: "/d".into(), ..<_>::default() };
        let mut list = vec![mount("old")];
        keyed(&mut list, &texts(&["/d"]), &[mount("new")], |it| &it.target);
        assert_eq!(list, [mount("new")]);
    }

    #[test]
    fn adding_an_existing_port_keeps_its_source() {
        let parse = |source| port::parse(&format!("target=80,published=80{source}")).unwrap();
        for (existing, added, is_accepted) in [
            (",source=gateway", "", true),
            (",source=gateway", ",source=gateway", true),
            (",source=gateway", ",source=client", false),
            ("", ",source=client", true),
            ("", ",source=gateway", false),
        ] {
            let mut list = parse(existing);
            let result = ports(&mut list, &[], &[parse(added)]);
            assert_eq!((result.is_ok(), list), (is_accepted, parse(existing)), "{added}");
        }
    }

    #[test]
    fn ports_are_replaced_by_target() {
        let mut list = port::parse("8080:80").unwrap();
        ports(&mut list, &[port::parse_removal("80").unwrap()], &[port::parse("8081:80").unwrap()])
            .unwrap();
        assert_eq!((list.len(), list[0].published_port), (1, 8081));
        ports(&mut list, &[], &[port::parse("8081:80").unwrap()]).unwrap();
        assert_eq!(list.len(), 1);
        let conflict = ports(&mut list, &[], &[port::parse("8081:90").unwrap()]).unwrap_err();
        assert_eq!(conflict, "conflicting port mapping between 8081:90/tcp and 8081:80/tcp");
        for _ in 0..2 {
            ports(&mut list, &[], &[port::parse("80").unwrap()]).unwrap();
            assert_eq!(
                (list.len(), list[1].published_port),
                (2, 0),
                "the cluster assigns the port"
            );
        }
    }
}
