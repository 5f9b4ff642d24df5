//! Describes a plan for `--dry-run`.

use skep_base::escape;

use super::Plan;
use super::payloads::PayloadPlan;
use super::services::ServicePlan;
use crate::deploy::removal::Removal;

impl Plan {
    /// One line for each change, in the order in which they are applied.
    pub(crate) fn describe(&self) -> Vec<String> {
        let remove = |it: &Removal| format!("Would remove {} {}", it.kind, it.name);
        let share =
            |it: &ServicePlan| format!("Would update service {} to share its network", it.name());
        let mut lines: Vec<String> = self.owners.iter().map(share).collect();
        lines.extend(self.prune.iter().map(remove));
        for service in &self.addresses.services {
            lines.push(format!(
                "Would stop service {} to change its address",
                service.current.spec.name
            ));
        }
        lines.extend(self.addresses.networks.iter().map(remove));
        lines.extend(self.networks.iter().map(|it| format!("Would create network {}", it.name)));
        for PayloadPlan { kind, create, relabel, .. } in [&self.secrets, &self.configs] {
            lines.extend(create.iter().map(|it| format!("Would create {kind} {}", it.name)));
            lines.extend(
                relabel.iter().map(|it| format!("Would update {kind} {}: Labels", it.spec.name)),
            );
        }
        let copies =
            self.data.copies.iter().map(|it| (escape::single_line(it.path.as_str()), &it.service));
        lines.extend(copies.map(|(path, name)| format!("Would copy {path} to the node of {name}")));
        for service in &self.services {
            let (name, fields) = (service.name(), field_names(service));
            lines.push(match service.current {
                None => format!("Would create service {name}"),
                Some(_) if service.retry => format!("Would retry service {name}"),
                Some(_) if fields.is_empty() => format!("Service {name} is up to date"),
                Some(_) => format!("Would update service {name}: {}", fields.join(", ")),
            });
        }
        let standbys = self.services.iter().flat_map(|it| &it.desired.standbys);
        lines.extend(standbys.map(|it| format!("Would keep a standby of {}", it.request.name)));
        lines.extend(self.obsolete.iter().map(remove));
        lines
    }
}

/// Docker's names of the changed fields. `Deployment` is skep's own, and follows most other changes.
fn field_names(service: &ServicePlan) -> Vec<String> {
    let mut fields = service.changed_fields();
    if fields == ["Deployment"] {
        return vec!["Compose settings".to_owned()];
    }
    fields.retain(|field| field != "Deployment");
    fields
}
