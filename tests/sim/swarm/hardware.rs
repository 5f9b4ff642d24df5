//! Hosts differ in their devices and platforms, and data goes only to a host that suits its services.

use std::sync::Arc;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::node::Platform;
use skep_model::service::{Device, Service, TaskSpec};
use skep_model::volume_move::EPOCH_SHIFT;

use super::World;

const DEVICE: &str = "/dev/ttyUSB0";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hardware {
    Complete,
    WithoutDevice,
    OtherPlatform,
}

impl Hardware {
    pub(super) const fn of_host(index: usize) -> Self {
        match index {
            1 => Self::WithoutDevice,
            2 => Self::OtherPlatform,
            _ => Self::Complete,
        }
    }

    pub(super) fn platform(self) -> Platform {
        let (arch, variant) =
            if self == Self::OtherPlatform { ("amd64", "") } else { ("arm64", "v8") };
        Platform { os: "linux".to_owned(), arch: arch.to_owned(), variant: variant.to_owned() }
    }

    pub(super) fn devices(self) -> Vec<String> {
        Vec::from_iter((self != Self::WithoutDevice).then(|| DEVICE.to_owned()))
    }

    fn can_run(self, spec: &TaskSpec) -> bool {
        match self {
            Self::Complete => true,
            Self::WithoutDevice => spec.container.devices.is_empty(),
            Self::OtherPlatform => spec.placement.platforms.is_empty(),
        }
    }
}

pub(super) fn drop_requirements(spec: &mut TaskSpec) {
    (spec.container.devices, spec.placement.platforms) = (Vec::new(), Vec::new());
}

impl World {
    /// Requires the device, one platform or nothing. The seed and the stack's number decide.
    pub(super) fn add_requirement(&self, spec: &mut TaskSpec, stack: usize) {
        let [path_on_host, path_in_container, permissions] =
            [DEVICE, DEVICE, "rwm"].map(str::to_owned);
        match (self.options.seed + stack as u64) % 3 {
            0 => {
                spec.container.devices =
                    vec![Device { path_on_host, path_in_container, permissions }]
            }
            1 => spec.placement.platforms = vec![Hardware::Complete.platform()],
            _ => {}
        }
    }

    /// Checks the new node of a move or a promotion for the services that existed at its `start`.
    pub(super) fn invariant_a_group_can_run_on_its_new_node(
        &mut self,
        data: &[DataName],
        node: NodeId,
        start: u64,
    ) {
        let Some(machine) = self.machine_index(node) else { return };
        let services = Vec::from_iter(data.iter().flat_map(|name| self.services_on(name)));
        for service in services.iter().filter(|it| it.meta.version < start % (1 << EPOCH_SHIFT)) {
            let (name, spec) = (&service.spec.name, &service.spec.task);
            assert!(
                self.machines[machine].hardware.can_run(spec),
                "invariant_a_group_can_run_on_its_new_node: {name} on {machine}"
            );
            if !Hardware::WithoutDevice.can_run(spec) {
                self.count("relocations with a device");
            } else if !Hardware::OtherPlatform.can_run(spec) {
                self.count("relocations with one platform");
            }
        }
    }

    /// A waiting service that only some hosts can run. The user can put its data on another one by a
    /// release, an import, or a move while the stack is down.
    pub(super) fn service_on_unsuitable_host(&self) -> Option<&Arc<Service>> {
        let store = &self.reference.store;
        store.services().find(|service| {
            self.machines.iter().any(|host| !host.hardware.can_run(&service.spec.task))
                && store
                    .tasks_of_service(service.id)
                    .any(|task| task.is_active() && !task.is_assigned())
        })
    }
}
