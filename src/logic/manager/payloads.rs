//! Creates, labels and removes secrets, configs and resources. The data of secrets and configs is
//! immutable, and a service refers to a specific one.

use skep_base::id::{ConfigId, ResourceId, SecretId};
use skep_model::entry::{Change, Precondition};
use skep_model::object::{Meta, Object, ObjectId};
use skep_model::payload::{Annotations, Config, PayloadKind, Secret, check_name};
use skep_model::problem::Problem;
use skep_model::resource::{PAYLOAD_BYTES_MAX, Resource};
use skep_model::service::{ContainerSpec, Labels};

use super::Manager;
use super::command::{CommandOutcome, Request};
use crate::command::CommandError;
use crate::command::Payload;

impl Manager {
    pub(super) fn create_secret(&mut self, request: Request, new: Payload) -> CommandOutcome {
        check_payload(PayloadKind::Secret, &new)?;
        if self.leader.planned.secret_named(&new.name).is_some() {
            return Err(already_exists("secret", &new.name));
        }
        let id = SecretId::new(self.rng.next_u128());
        let Payload { name, annotations, data, templating, as_written } = new;
        let secret =
            Secret { id, meta: Meta::default(), name, annotations, data, templating, as_written };
        self.create(request, Object::Secret(Box::new(secret)))
    }

    pub(super) fn create_config(&mut self, request: Request, new: Payload) -> CommandOutcome {
        check_payload(PayloadKind::Config, &new)?;
        if self.leader.planned.config_named(&new.name).is_some() {
            return Err(already_exists("config", &new.name));
        }
        let id = ConfigId::new(self.rng.next_u128());
        let Payload { name, annotations, data, templating, as_written } = new;
        let config =
            Config { id, meta: Meta::default(), name, annotations, data, templating, as_written };
        self.create(request, Object::Config(Box::new(config)))
    }

    pub(super) fn label_secret(
        &mut self,
        request: Request,
        id: SecretId,
        version: u64,
        annotations: Annotations,
    ) -> CommandOutcome {
        let old = self.leader.planned.secret(id).ok_or_else(|| not_found("secret", &id))?;
        let secret = Secret { annotations, ..old.as_ref().clone() };
        let current = Precondition::Version(ObjectId::Secret(id), version);
        check_version(old.meta.version, version)?;
        self.put(request, current, Object::Secret(Box::new(secret)))
    }

    pub(super) fn label_config(
        &mut self,
        request: Request,
        id: ConfigId,
        version: u64,
        annotations: Annotations,
    ) -> CommandOutcome {
        let old = self.leader.planned.config(id).ok_or_else(|| not_found("config", &id))?;
        let config = Config { annotations, ..old.as_ref().clone() };
        let current = Precondition::Version(ObjectId::Config(id), version);
        check_version(old.meta.version, version)?;
        self.put(request, current, Object::Config(Box::new(config)))
    }

    pub(super) fn remove_secret(&mut self, request: Request, id: SecretId) -> CommandOutcome {
        let old = self.leader.planned.secret(id).ok_or_else(|| not_found("secret", &id))?;
        let users = self.leader.planned.services_using(ObjectId::Secret(id));
        check_unused("secret", &old.name, users.map(|it| it.spec.name.to_string()).collect())?;
        self.remove(request, ObjectId::Secret(id), old.meta.version)
    }

    pub(super) fn remove_config(&mut self, request: Request, id: ConfigId) -> CommandOutcome {
        let old = self.leader.planned.config(id).ok_or_else(|| not_found("config", &id))?;
        let users = self.leader.planned.services_using(ObjectId::Config(id));
        check_unused("config", &old.name, users.map(|it| it.spec.name.to_string()).collect())?;
        self.remove(request, ObjectId::Config(id), old.meta.version)
    }

    /// Checks the container's references to secrets and configs.
    pub(super) fn check_files(&self, container: &ContainerSpec) -> Result<(), CommandError> {
        self.leader.planned.check_files(container).map_err(CommandError::Invalid)
    }

    /// Checks that nothing which the previous spec uses has been removed since.
    pub(super) fn check_rollback_files(
        &self,
        previous: &ContainerSpec,
    ) -> Result<(), CommandError> {
        self.leader.planned.check_files(previous).map_err(|reason| {
            CommandError::Invalid(
                reason
                    .prefixed(
                        "cannot roll back, because the previous spec uses something that was \
                         removed: ",
                    )
                    .suffixed("; create it again and use 'service update' instead"),
            )
        })
    }

    /// Creates or replaces a resource. Without `version`, the last write wins. With the version 0,
    /// the resource must not exist.
    pub(super) fn set_resource(
        &mut self,
        request: Request,
        (kind, name): (String, String),
        version: Option<u64>,
        payload: Vec<u8>,
    ) -> CommandOutcome {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(CommandError::Invalid(
                format!(
                    "resource of {} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes",
                    payload.len()
                )
                .into(),
            ));
        }
        let old = self.leader.planned.resource_named(&kind, &name);
        let mut conditions = Vec::new();
        if let Some(version) = version.filter(|version| *version != 0 || old.is_some()) {
            let old = old.ok_or(CommandError::OutOfSequence)?;
            check_version(old.meta.version, version)?;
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
        self.write_request(request, conditions, vec![put])?;
        Ok(None)
    }

    pub(super) fn remove_resource(&mut self, request: Request, id: ResourceId) -> CommandOutcome {
        let old = self.leader.planned.resource(id).ok_or_else(|| not_found("resource", &id))?;
        self.remove(request, ObjectId::Resource(id), old.meta.version)
    }
}

fn check_version(current: u64, expected: u64) -> Result<(), CommandError> {
    if current == expected { Ok(()) } else { Err(CommandError::OutOfSequence) }
}

fn check_payload(kind: PayloadKind, new: &Payload) -> Result<(), CommandError> {
    check_name(&new.name)
        .and_then(|()| kind.check_data(&new.data, &new.annotations.labels))
        .map_err(|text| CommandError::Invalid(text.to_string().into()))
}

fn already_exists(kind: &str, name: &str) -> CommandError {
    CommandError::Conflict(Problem::new(format!("{kind} {name} already exists")).about(name))
}

fn not_found(kind: &str, id: &dyn std::fmt::Display) -> CommandError {
    CommandError::NotFound(format!("{kind} {id} not found").into())
}

fn check_unused(kind: &str, name: &str, users: Vec<String>) -> Result<(), CommandError> {
    let services = match users.len() {
        0 => return Ok(()),
        1 => "service",
        _ => "services",
    };
    Err(CommandError::Invalid(
        Problem::new(format!(
            "{kind} '{name}' is in use by the following \
             {services}: {}",
            users.join(", ")
        ))
        .about_all(&users),
    ))
}

#[cfg(test)]
mod tests {
    use skep_base::id::RequestId;
    use skep_base::time::{Now, Time, Wall};
    use skep_model::node::NodeDescription;
    use skep_raft::io::Recovered;

    use super::*;
    use crate::command::Command;
    use crate::command::Reply;
    use crate::manager::io::{Input, Output};
    use crate::manager::tests::bootstrap;

    const NOW: Now = Now { mono: Time(1), wall: Wall(1) };

    /// Acknowledges all writes immediately and returns the reply, if any.
    fn handle_outputs(
        manager: &mut Manager,
        out: Vec<Output>,
    ) -> Option<Result<Reply, CommandError>> {
        let mut response = None;
        for output in out {
            let mut more = Vec::new();
            match output {
                Output::Persist { ticket, .. } => {
                    manager.step(NOW, Input::Persisted { ticket }, &mut more);
                }
                Output::Reply { reply, .. } => response = Some(reply),
                _ => {}
            }
            response = handle_outputs(manager, more).or(response);
        }
        response
    }

    #[test]
    fn replace_resource_rejects_a_stale_version() {
        let mut manager = Manager::new(bootstrap::config(), Recovered::default(), NOW).unwrap();
        let mut out = Vec::new();
        manager.bootstrap(NOW, NodeDescription::default(), &mut out);
        handle_outputs(&mut manager, out);
        let mut request = 0;
        let mut execute = |manager: &mut Manager, command| {
            request += 1;
            let (request, mut out) = (RequestId::new(request), Vec::new());
            manager.step(NOW, Input::Command { request, command }, &mut out);
            handle_outputs(manager, out).unwrap()
        };
        let (kind, name) = (|| "trust".to_owned(), || "cluster".to_owned());
        let replace = |version, payload| {
            let payload = vec![payload];
            Command::ReplaceResource { kind: kind(), name: name(), version, payload }
        };
        let stale = CommandError::OutOfSequence;
        assert_eq!(execute(&mut manager, replace(1, 1)).unwrap_err(), stale, "no such resource");
        execute(&mut manager, replace(0, 1)).unwrap();
        assert_eq!(execute(&mut manager, replace(0, 1)).unwrap_err(), stale, "a second creation");
        let stored = |manager: &Manager| {
            let stored = manager.store().resource_named("trust", "cluster").unwrap();
            (stored.meta.version, stored.payload.clone())
        };
        let (version_read, _) = stored(&manager);
        execute(&mut manager, replace(version_read, 2)).unwrap();
        assert_eq!(execute(&mut manager, replace(version_read, 3)).unwrap_err(), stale);
        let (next, payload) = stored(&manager);
        assert_eq!(payload, [2]);
        execute(&mut manager, replace(next, 3)).unwrap();
        assert_eq!(stored(&manager).1, [3]);
    }
}
