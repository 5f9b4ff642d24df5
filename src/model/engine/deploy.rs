//! `POST /skep/deploy-plan`: what a deploy has to do about the local data of its services.

use super::deployment::DataPlan;
use super::engine;
use super::service::ServiceSpec;
use super::volume::BindClaim;
use crate::data_name::DataName;
use crate::problem::Problem;

engine! {
    DeployRequest {
        always { services: Vec<DeployedService>, context: DeployContext }
    }

    DeployedService {
        always { spec: ServiceSpec, context: MountContext }
    }

    /// What the specs do not say about a stack.
    DeployContext {
        omit {
            /// The names of its services that are not in the file.
            orphans: Vec<String>,
            /// The deploy removes the orphans.
            prune: bool,
            external_volumes: Vec<DataName>,
            /// A subnet that the deploy will need once it has stopped services.
            subnet: String,
        }
    }

    /// What a spec does not say about its mounts.
    MountContext {
        omit {
            /// The bind sources that the file names relative to the project or the home directory.
            relative_paths: Vec<DataName>,
            /// The paths that the image declares as `VOLUME`, if the image or the mounts are new.
            image_volumes: Vec<String>,
            shared_binds: bool,
            /// The service is planned because it may share data, but is not written.
            is_skipped: bool,
        }
    }

    DeployPlan {
        omit {
            /// In the order of the request.
            services: Vec<ServiceDataPlan>,
            /// The configuration to copy from this node to that of a service, which then restarts.
            copies: Vec<BindClaim>,
            /// The configuration that needs no copy, and whose baseline on this node is out of date.
            delivered: Vec<BindClaim>,
            /// The requests to send before any service is written, in order.
            claims: Vec<BindClaim>,
            /// What a node has in the subnet of the request.
            subnet_conflict: String,
        }
    }

    ServiceDataPlan {
        omit {
            /// To store in the spec.
            data: DataPlan,
            /// The ID of a node to which the spec has to be pinned with a constraint.
            pin: String,
            /// The IDs of the nodes that its data and the constraints of its group allow.
            allowed_nodes: Vec<String>,
            /// The volumes and host paths in which it can change data.
            written_data: Option<Vec<DataName>>,
            /// Says where it runs.
            note: Problem,
            /// Why the deploy must not go ahead.
            errors: Vec<Problem>,
            warnings: Vec<Problem>,
            /// The error is about files in the project's folder that the service does not use, or
            /// that conflict with its own.
            has_unused_files: bool,
        }
        problems { note, errors, warnings }
    }
}
