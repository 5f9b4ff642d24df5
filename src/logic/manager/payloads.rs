//! Creates, labels and removes secrets, configs and resources. The data of secrets and configs is
//! immutable, and a service refers to a specific one.

use super::Manager;
use super::command::Asked;
use super::io::{CommandError, Payload};
use crate::base::id::{ConfigId, RequestId, ResourceId, SecretId};
use crate::base::time::Now;
use crate::model::entry::{Change, Precondition};
use crate::model::object::{Meta, Object, ObjectId};
use crate::model::payload::{Config, PayloadKind, Secret, check_name};
use crate::model::resource::{PAYLOAD_BYTES_MAX, Resource};
use crate::model::service::{ContainerSpec, Labels};

impl Manager {
    pub(super) fn create_secret(&mut self, now: Now, request: RequestId, new: Payload) -> Asked {
        check(PayloadKind::Secret, &new)?;
        if self.lead.planned.secret_named(&new.name).is_some() {
            return Err(taken("secret", &new.name));
        }
        let id = SecretId::new(self.rng.next_u128());
        let Payload { name, labels, data, templating } = new;
        let secret = Secret { id, meta: Meta::default(), name, labels, data, templating };
        self.put(
            now,
            request,
            Precondition::Absent(ObjectId::Secret(id)),
            Object::Secret(Box::new(secret)),
        )
    }

    pub(super) fn create_config(&mut self, now: Now, request: RequestId, new: Payload) -> Asked {
        check(PayloadKind::Config, &new)?;
        if self.lead.planned.config_named(&new.name).is_some() {
            return Err(taken("config", &new.name));
        }
        let id = ConfigId::new(self.rng.next_u128());
        let Payload { name, labels, data, templating } = new;
        let config = Config { id, meta: Meta::default(), name, labels, data, templating };
        self.put(
            now,
            request,
            Precondition::Absent(ObjectId::Config(id)),
            Object::Config(Box::new(config)),
        )
    }

    pub(super) fn label_secret(
        &mut self,
        now: Now,
        request: RequestId,
        id: SecretId,
        version: u64,
        labels: Labels,
    ) -> Asked {
        let old = self.lead.planned.secret(id).ok_or_else(|| missing("secret", &id))?;
        let secret = Secret { labels, ..old.as_ref().clone() };
        let current = Precondition::Version(ObjectId::Secret(id), version);
        in_sequence(old.meta.version, version)?;
        self.put(now, request, current, Object::Secret(Box::new(secret)))
    }

    pub(super) fn label_config(
        &mut self,
        now: Now,
        request: RequestId,
        id: ConfigId,
        version: u64,
        labels: Labels,
    ) -> Asked {
        let old = self.lead.planned.config(id).ok_or_else(|| missing("config", &id))?;
        let config = Config { labels, ..old.as_ref().clone() };
        let current = Precondition::Version(ObjectId::Config(id), version);
        in_sequence(old.meta.version, version)?;
        self.put(now, request, current, Object::Config(Box::new(config)))
    }

    pub(super) fn remove_secret(&mut self, now: Now, request: RequestId, id: SecretId) -> Asked {
        let old = self.lead.planned.secret(id).ok_or_else(|| missing("secret", &id))?;
        let users = self.lead.planned.services_with(ObjectId::Secret(id));
        in_use("secret", &old.name, users.map(|it| it.spec.name.to_string()).collect())?;
        self.remove(now, request, ObjectId::Secret(id), old.meta.version)
    }

    pub(super) fn remove_config(&mut self, now: Now, request: RequestId, id: ConfigId) -> Asked {
        let old = self.lead.planned.config(id).ok_or_else(|| missing("config", &id))?;
        let users = self.lead.planned.services_with(ObjectId::Config(id));
        in_use("config", &old.name, users.map(|it| it.spec.name.to_string()).collect())?;
        self.remove(now, request, ObjectId::Config(id), old.meta.version)
    }

    /// Checks that the cluster can deliver the container's secrets and configs.
    pub(super) fn check_files(&self, container: &ContainerSpec) -> Result<(), CommandError> {
        if container.implicit_level() > self.log_level() {
            return Err(self.level_too_low(container.implicit_level()));
        }
        self.lead.planned.check_files(container).map_err(CommandError::Invalid)
    }

    /// Checks that nothing which the previous spec uses has been removed since.
    pub(super) fn check_rollback_files(
        &self,
        previous: &ContainerSpec,
    ) -> Result<(), CommandError> {
        self.lead.planned.check_files(previous).map_err(|why| {
            CommandError::Invalid(format!(
                "cannot roll back, because the previous spec uses something that was removed: \
                 {why}; create it again and use 'service update' instead"
            ))
        })
    }

    /// Creates or replaces a resource. Without `version`, the last write wins.
    pub(super) fn set_resource(
        &mut self,
        now: Now,
        request: RequestId,
        (kind, name): (String, String),
        version: Option<u64>,
        payload: Vec<u8>,
    ) -> Asked {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(CommandError::Invalid(format!(
                "resource of {} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes",
                payload.len()
            )));
        }
        let old = self.lead.planned.resource_named(&kind, &name);
        let mut conditions = Vec::new();
        if let Some(version) = version {
            let old = old.ok_or(CommandError::OutOfSequence)?;
            in_sequence(old.meta.version, version)?;
            conditions.push(Precondition::Version(ObjectId::Resource(old.id), version));
        }
        let resource = match old {
            Some(old) => Resource { payload, ..old.as_ref().clone() },
            None => {
                let id = ResourceId::new(self.rng.next_u128());
                let (meta, labels) = (Meta::default(), Labels::new());
                Resource { id, meta, kind, name, labels, payload }
            }
        };
        let put = Change::Put(Object::Resource(Box::new(resource)));
        self.write_asked(now, request, conditions, vec![put])?;
        Ok(None)
    }

    pub(super) fn remove_resource(
        &mut self,
        now: Now,
        request: RequestId,
        id: ResourceId,
    ) -> Asked {
        let old = self.lead.planned.resource(id).ok_or_else(|| missing("resource", &id))?;
        self.remove(now, request, ObjectId::Resource(id), old.meta.version)
    }
}

fn in_sequence(is: u64, asked: u64) -> Result<(), CommandError> {
    if is == asked { Ok(()) } else { Err(CommandError::OutOfSequence) }
}

fn check(kind: PayloadKind, new: &Payload) -> Result<(), CommandError> {
    check_name(&new.name).and_then(|()| kind.check_size(new.data.len())).map_err(|text| {
        CommandError::Invalid(format!("rpc error: code = InvalidArgument desc = {text}"))
    })
}

fn taken(what: &str, name: &str) -> CommandError {
    CommandError::Conflict(format!(
        "rpc error: code = AlreadyExists desc = {what} {name} already exists"
    ))
}

fn missing(what: &str, id: &dyn std::fmt::Display) -> CommandError {
    CommandError::NotFound(format!("{what} {id} not found"))
}

fn in_use(what: &str, name: &str, users: Vec<String>) -> Result<(), CommandError> {
    let services = match users.len() {
        0 => return Ok(()),
        1 => "service",
        _ => "services",
    };
    Err(CommandError::Invalid(format!(
        "rpc error: code = InvalidArgument desc = {what} '{name}' is in use by the following \
         {services}: {}",
        users.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::{Time, Wall};
    use crate::logic::manager::begin_tests;
    use crate::logic::manager::io::{Command, Input, Output, Reply};
    use crate::logic::raft::io::Recovered;
    use crate::model::node::NodeDescription;

    const NOW: Now = Now { mono: Time(1), wall: Wall(1) };

    /// Acknowledges all writes immediately and returns the reply, if any.
    fn perform(manager: &mut Manager, out: Vec<Output>) -> Option<Result<Reply, CommandError>> {
        let mut answer = None;
        for output in out {
            let mut more = Vec::new();
            match output {
                Output::Persist { ticket, .. } => {
                    manager.step(NOW, Input::Persisted { ticket }, &mut more);
                }
                Output::Reply { reply, .. } => answer = Some(reply),
                _ => {}
            }
            answer = perform(manager, more).or(answer);
        }
        answer
    }

    #[test]
    fn replace_resource_rejects_a_stale_version() {
        let mut manager = Manager::new(begin_tests::config(), Recovered::default(), NOW).unwrap();
        let mut out = Vec::new();
        manager.bootstrap(NOW, NodeDescription::default(), &mut out);
        perform(&mut manager, out);
        let mut request = 0;
        let mut ask = |manager: &mut Manager, command| {
            request += 1;
            let (request, mut out) = (RequestId::new(request), Vec::new());
            manager.step(NOW, Input::Command { request, command }, &mut out);
            perform(manager, out).unwrap()
        };
        let (kind, name) = (|| "trust".to_owned(), || "cluster".to_owned());
        let replace = |version, payload| {
            let payload = vec![payload];
            Command::ReplaceResource { kind: kind(), name: name(), version, payload }
        };
        let stale = CommandError::OutOfSequence;
        assert_eq!(ask(&mut manager, replace(1, 1)).unwrap_err(), stale, "no such resource");
        let set = Command::SetResource { kind: kind(), name: name(), payload: vec![1] };
        ask(&mut manager, set).unwrap();
        let held = |manager: &Manager| {
            let held = manager.store().resource_named("trust", "cluster").unwrap();
            (held.meta.version, held.payload.clone())
        };
        let (seen, _) = held(&manager);
        ask(&mut manager, replace(seen, 2)).unwrap();
        assert_eq!(ask(&mut manager, replace(seen, 3)).unwrap_err(), stale);
        let (next, payload) = held(&manager);
        assert_eq!(payload, [2]);
        ask(&mut manager, replace(next, 3)).unwrap();
        assert_eq!(held(&manager).1, [3]);
    }
}
