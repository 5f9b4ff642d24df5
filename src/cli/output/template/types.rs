//! Annotates the API's JSON with the Go types of Docker's client, for use in templates. The JSON
//! alone omits empty fields and cannot distinguish a time from a string or a map from a struct.

use serde_json::{Map, Value};

use crate::base::base64;
use crate::base::duration::format_duration;

/// The type name of a table row.
pub(in crate::cli) const ROW: &str = "Line";

/// The type name of a table heading.
pub(in crate::cli) const HEADING: &str = "Heading";

/// The fields of each struct. A field without a type is a string. For `Info`, `SystemVersion` and
/// images, only fields that may be omitted or need a type are listed. `@` marks an embedded struct,
/// which is flattened in the JSON.
const TYPES: &str = "\
Service Meta:@ ID Version:Version CreatedAt:time UpdatedAt:time Spec:ServiceSpec PreviousSpec:*ServiceSpec
Service Endpoint:Endpoint UpdateStatus:*UpdateStatus ServiceStatus:*ServiceStatus JobStatus:*JobStatus
Service Warnings:[]text
Version Index:number
ServiceSpec Annotations:@ Name Labels:{}text TaskTemplate:TaskSpec Mode:ServiceMode UpdateConfig:*UpdateConfig
ServiceSpec RollbackConfig:*UpdateConfig Networks:[]NetworkAttachmentConfig EndpointSpec:*EndpointSpec
ServiceSpec Stopped:truth
ServiceMode Replicated:*ReplicatedService Global:*Empty ReplicatedJob:*ReplicatedJob GlobalJob:*Empty
ReplicatedService Replicas:*number
ReplicatedJob MaxConcurrent:*number TotalCompletions:*number
UpdateConfig Parallelism:number Delay:span FailureAction Monitor:span MaxFailureRatio:number Order
EndpointSpec Mode Ports:[]PortConfig
PortConfig Name Protocol TargetPort:number PublishedPort:number PublishMode HostIP Interface Source ProxyProtocol
Endpoint Spec:EndpointSpec Ports:[]PortConfig VirtualIPs:[]VirtualIp
VirtualIp NetworkID Addr
UpdateStatus State StartedAt:*time CompletedAt:*time Message
ServiceStatus RunningTasks:number DesiredTasks:number CompletedTasks:number
JobStatus JobIteration:Version LastExecution:time
TaskSpec ContainerSpec:*ContainerSpec PluginSpec:*Empty NetworkAttachmentSpec:*Empty
TaskSpec Resources:*ResourceRequirements RestartPolicy:*RestartPolicy Placement:*Placement
TaskSpec Networks:[]NetworkAttachmentConfig LogDriver:*Driver ForceUpdate:number Runtime OnDisconnect
NetworkAttachmentConfig Target Aliases:[]text DriverOpts:{}text
Driver Name Options:{}text
ResourceRequirements Limits:*Limit Reservations:*Resources SwapBytes:*number MemorySwappiness:*number
Limit NanoCPUs:number MemoryBytes:number Pids:number
Resources NanoCPUs:number MemoryBytes:number GenericResources:[]GenericResource
GenericResource NamedResourceSpec:*NamedGenericResource DiscreteResourceSpec:*DiscreteGenericResource
NamedGenericResource Kind Value
DiscreteGenericResource Kind Value:number
RestartPolicy Condition Delay:*span MaxAttempts:*number Window:*span
Placement Constraints:[]text Preferences:[]PlacementPreference MaxReplicas:number Platforms:[]Platform
PlacementPreference Spread:*SpreadOver
SpreadOver SpreadDescriptor
Platform Architecture OS
ContainerSpec Image Labels:{}text Command:[]text Args:[]text Hostname Env:[]text Dir User Groups:[]text
ContainerSpec Privileges:*Privileges Init:*truth StopSignal TTY:truth OpenStdin:truth ReadOnly:truth
ContainerSpec Mounts:[]Mount StopGracePeriod:*span Healthcheck:*HealthConfig Hosts:[]text DNSConfig:*DnsConfig
ContainerSpec Secrets:[]SecretReference Configs:[]ConfigReference Isolation Sysctls:{}text
ContainerSpec CapabilityAdd:[]text CapabilityDrop:[]text Ulimits:[]Ulimit OomScoreAdj:number
ContainerSpec Devices:[]DeviceMapping Privileged:truth DeviceCgroupRules:[]text ShmSize:number
ContainerSpec PidMode IpcMode CpuShares:number KeepUnhealthy:truth AwaitAttach:truth
Privileges CredentialSpec:*Empty SELinuxContext:*SeLinuxContext Seccomp:*SecurityProfile
Privileges AppArmor:*SecurityProfile NoNewPrivileges:truth SystemPathsUnconfined:truth
Privileges AppArmorProfile
SeLinuxContext Disable:truth User Role Type Level
SecurityProfile Mode Profile
Mount Type Source Target ReadOnly:truth Consistency BindOptions:*BindOptions VolumeOptions:*VolumeOptions
Mount TmpfsOptions:*TmpfsOptions ImageOptions:*Empty ClusterOptions:*Empty
BindOptions Propagation NonRecursive:truth CreateMountpoint:truth ReadOnlyNonRecursive:truth
BindOptions ReadOnlyForceRecursive:truth
VolumeOptions NoCopy:truth Labels:{}text Subpath DriverConfig:*Driver
TmpfsOptions SizeBytes:number Mode:number Options:[][]text
HealthConfig Test:[]text Interval:span Timeout:span StartPeriod:span StartInterval:span Retries:number
DnsConfig Nameservers:[]text Search:[]text Options:[]text
SecretReference File:*FileTarget SecretID SecretName
ConfigReference File:*FileTarget Runtime:*Empty ConfigID ConfigName
FileTarget Name UID GID Mode:number
Payload Meta:@ ID Version:Version CreatedAt:time UpdatedAt:time Spec:PayloadSpec
PayloadSpec Annotations:@ Name Labels:{}text Data:bytes Driver:*Driver Templating:*Driver
Ulimit Name Hard:number Soft:number
DeviceMapping PathOnHost PathInContainer CgroupPermissions
Node Meta:@ ID Version:Version CreatedAt:time UpdatedAt:time Spec:NodeSpec Description:NodeDescription
Node Status:NodeStatus ManagerStatus:*ManagerStatus Warnings:[]text
NodeSpec Annotations:@ Name Labels:{}text Role Availability
NodeDescription Hostname Platform:Platform Resources:Resources Engine:EngineDescription TLSInfo:TlsInfo
NodeDescription CSIInfo:[]Empty
EngineDescription EngineVersion Labels:{}text Plugins:[]PluginDescription
PluginDescription Type Name
NodeStatus State Message Addr
ManagerStatus Leader:truth Reachability Addr
TlsInfo TrustRoot CertIssuerSubject CertIssuerPublicKey
Info Swarm:SwarmInfo Runtimes:{}Runtime SystemStatus:[][]text KernelMemory:truth KernelMemoryTCP:truth
Info ClusterStore ClusterAdvertise ProductLicense DefaultAddressPools:[]Empty FirewallBackend:*Empty
Info CDISpecDirs:[]text DiscoveredDevices:[]Empty Containerd:*Empty NRI:*Empty ClientInfo:ClientVersion
Info ServerErrors:[]text ClientErrors:[]text
SwarmInfo NodeID NodeAddr LocalNodeState ControlAvailable:truth Error RemoteManagers:[]Peer Nodes:number
SwarmInfo Managers:number Cluster:*Swarm Warnings:[]text FloatingIPHolder
Peer NodeID Addr Name IP
Runtime Path RuntimeArgs:[]text Status:{}text
Swarm Meta:@ ID Version:Version CreatedAt:time UpdatedAt:time Spec:SwarmSpec TLSInfo:TlsInfo
Swarm RootRotationInProgress:truth DefaultAddrPool:[]text SubnetSize:number DataPathPort:number JoinTokens:*Empty
Swarm FeatureLevel:number
SwarmSpec Annotations:@ Name Labels:{}text Orchestration:OrchestrationConfig Raft:RaftConfig
SwarmSpec Dispatcher:DispatcherConfig CAConfig:CaConfig TaskDefaults:TaskDefaults
SwarmSpec EncryptionConfig:EncryptionConfig FloatingIP:*text
OrchestrationConfig TaskHistoryRetentionLimit:*number Rebalance:*truth
RaftConfig SnapshotInterval:number KeepOldSnapshots:*number LogEntriesForSlowFollowers:number
RaftConfig ElectionTick:number HeartbeatTick:number
DispatcherConfig HeartbeatPeriod:span
CaConfig NodeCertExpiry:span ForceRotate:number ExternalCAs:[]ExternalCa SigningCACert SigningCAKey
ExternalCa Protocol URL Options:{}text CACert
TaskDefaults LogDriver:*Driver
EncryptionConfig AutoLockManagers:truth
Versions Client:ClientVersion Server:*SystemVersion
ClientVersion Platform:*PlatformName Version ApiVersion DefaultAPIVersion GitCommit GoVersion Os Arch BuildTime
ClientVersion Context Experimental:truth Debug:truth Plugins:[]Empty Warnings:[]text
SystemVersion Platform:PlatformName Components:[]Component Experimental:truth BuildTime
PlatformName Name
Component Name Version Details:{}text
NetworkResource Name ID Created:time Scope Driver EnableIPv4:truth EnableIPv6:truth IPAM:Ipam Internal:truth
NetworkResource Attachable:truth Ingress:truth ConfigFrom:ConfigFrom ConfigOnly:truth Status:*Empty
NetworkResource Containers:{}EndpointResource Options:{}text Labels:{}text Peers:[]Peer Services:{}ServiceInfo
Ipam Driver Options:{}text Config:[]IpamConfig
IpamConfig Subnet IPRange Gateway AuxiliaryAddresses:{}text AuxAddress:{}text
ConfigFrom Network
EndpointResource Name EndpointID MacAddress IPv4Address IPv6Address
ServiceInfo VIP Ports:[]text LocalLBIndex:number Tasks:[]TaskInfo
TaskInfo Name EndpointID EndpointIP Info:{}text
Volume Name Driver Mountpoint Labels:{}text Scope Options:{}text CreatedAt UsageData:*UsageData Status:{}text
Volume ClusterVolume:*Empty
EventMessage Status ID From Type Action Actor:EventActor Scope Time:number TimeNano:number
EventActor ID Attributes:{}text
UsageData Size:number RefCount:number
ImageInspect Config:ImageConfig Variant OsVersion Container ContainerConfig:*Empty VirtualSize:number
ImageInspect GraphDriver:GraphDriver RootFS:RootFs Metadata:ImageMetadata Descriptor:*Empty Manifests:[]Empty
ImageInspect Identity:*Empty
ImageConfig Env:[]text Cmd:[]text Entrypoint:[]text Labels:{}text ExposedPorts:{}Empty Volumes:{}Empty StopSignal
ImageConfig Healthcheck:*HealthConfig OnBuild:[]text Shell:[]text ArgsEscaped:truth Hostname Domainname Image
ImageConfig AttachStdin:truth AttachStdout:truth AttachStderr:truth Tty:truth OpenStdin:truth StdinOnce:truth
GraphDriver Name Data:{}text
RootFs Type Layers:[]text BaseLayer
ImageMetadata LastTagTime:time";

/// A JSON value with its Go type.
#[derive(Clone, Debug, Default)]
pub(in crate::cli) struct TypedValue {
    pub(in crate::cli) value: Value,
    /// `text`, `number`, `truth` (bool), `time`, `span` (duration), `bytes` or a struct name,
    /// prefixed with `*` for a pointer, `[]` for a slice or `{}` for a map. Empty if the type is
    /// unknown.
    pub(in crate::cli) kind: &'static str,
}

impl From<Value> for TypedValue {
    fn from(value: Value) -> Self {
        Self { value, kind: "" }
    }
}

impl TypedValue {
    /// Looks up a struct field or map entry. Returns `None` if it is missing from a map or from a
    /// value of unknown type.
    pub(in crate::cli) fn field(&self, name: &str) -> Result<Option<Self>, String> {
        if self.value.is_null() && self.kind.starts_with('*') {
            return Err(format!("nil pointer evaluating {}.{name}", self.kind));
        }
        if let Some(kind) = self.kind.strip_prefix("{}") {
            // Map keys are user-defined, so they are case-sensitive.
            return Ok(self.value.get(name).map(|value| Self { value: value.clone(), kind }));
        }
        let found = self.value.get(name).or_else(|| get_ignoring_case(&self.value, name));
        let kind = field_type(self.kind.trim_start_matches('*'), name).unwrap_or_default();
        let is_untyped =
            self.kind.is_empty() && matches!(self.value, Value::Null | Value::Object(_));
        match (found, kind) {
            (Some(value), "") => Ok(Some(value.clone().into())),
            (Some(value), _) if !value.is_null() => Ok(Some(Self { value: value.clone(), kind })),
            (None, "@") => Ok(Some(self.clone())),
            (None, "") if is_untyped => Ok(None),
            (None, "") => Err(format!("can't evaluate field {name}")),
            _ => Ok(Some(Self { value: zero_value(kind), kind })),
        }
    }

    /// The type of a field, map entry or list element.
    pub(in crate::cli) fn kind_of(&self, name: &str) -> &'static str {
        let kind = self.kind.trim_start_matches('*');
        let item = kind.strip_prefix("[]").or_else(|| kind.strip_prefix("{}"));
        item.or_else(|| field_type(kind, name)).unwrap_or_default()
    }

    /// The keys and values of a list or map, or `None` for other types.
    pub(in crate::cli) fn items(&self) -> Option<Vec<(Self, Self)>> {
        let item = |key: Value, name: &str, value: &Value| {
            (Self::from(key), Self { value: value.clone(), kind: self.kind_of(name) })
        };
        match &self.value {
            Value::Null => Some(Vec::new()),
            Value::Array(items) => Some(
                (0u64..)
                    .zip(items)
                    .map(|(position, value)| item(position.into(), "", value))
                    .collect(),
            ),
            Value::Object(map) => {
                let entries = map.iter();
                Some(entries.map(|(key, value)| item(key.as_str().into(), key, value)).collect())
            }
            _ => None,
        }
    }

    /// Go's truthiness: not nil, zero or empty. Structs and non-nil pointers are always true.
    pub(in crate::cli) fn is_truthy(&self) -> bool {
        match &self.value {
            Value::Null => false,
            _ if self.kind.starts_with('*') || self.kind == "time" => true,
            Value::Bool(truth) => *truth,
            Value::Number(number) => number.as_f64() != Some(0.0),
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(map) => {
                !map.is_empty() || self.kind.starts_with(|first: char| first.is_ascii_uppercase())
            }
        }
    }

    /// Formats the value like Go's `%v`.
    pub(in crate::cli) fn to_go_string(&self) -> String {
        match (&self.value, self.kind.trim_start_matches('*')) {
            (Value::Null, kind) if kind.starts_with("[]") => "[]".to_owned(),
            (Value::Null, kind) if kind.starts_with("{}") => "map[]".to_owned(),
            (Value::Null, _) => "<nil>".to_owned(),
            (Value::Number(nanos), "span") => format_duration(nanos.as_i64().unwrap_or(i64::MAX)),
            (Value::Bool(_) | Value::Number(_), _) => self.value.to_string(),
            (Value::String(time), "time") => format_time(time),
            // As with `%s`, which is how users print a config.
            (Value::String(text), "bytes") => {
                String::from_utf8_lossy(&base64::decode(text).unwrap_or_default()).into_owned()
            }
            (Value::String(text), _) => text.clone(),
            (Value::Array(_), _) => {
                let items = self.items().unwrap_or_default();
                let texts: Vec<String> =
                    items.iter().map(|(_, item)| item.to_go_string()).collect();
                format!("[{}]", texts.join(" "))
            }
            (Value::Object(_), _) => {
                let items = self.items().unwrap_or_default();
                let pairs = items
                    .iter()
                    .map(|(key, item)| format!("{}:{}", key.to_go_string(), item.to_go_string()));
                format!("map[{}]", pairs.collect::<Vec<_>>().join(" "))
            }
        }
    }
}

/// The type of a struct's field, or `None` if there is no such field.
fn field_type(struct_name: &str, name: &str) -> Option<&'static str> {
    let lines = TYPES.lines().filter_map(|line| line.split_once(' '));
    let fields = lines
        .filter(|(declared, _)| *declared == struct_name)
        .flat_map(|(_, fields)| fields.split(' '));
    let mut fields = fields.map(|field| field.split_once(':').unwrap_or((field, "text")));
    fields.find(|(declared, _)| declared.eq_ignore_ascii_case(name)).map(|(_, kind)| kind)
}

/// Looks up a field ignoring case, because Go and the API sometimes differ, as in `ID` and `Id`.
fn get_ignoring_case<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    let mut fields = value.as_object()?.iter();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// The zero value for a field that the JSON omits.
pub(in crate::cli) fn zero_value(kind: &str) -> Value {
    match kind {
        "" | "text" | "bytes" => "".into(),
        "number" | "span" => Value::from(0),
        "truth" => false.into(),
        "time" => "0001-01-01T00:00:00Z".into(),
        kind if kind.starts_with(['*', '[', '{']) => Value::Null,
        _ => Value::Object(Map::new()),
    }
}

/// `2026-11-22 10:21:42.29 +0000 UTC`, as Go prints a time.
fn format_time(time: &str) -> String {
    match time.strip_suffix('Z') {
        Some(time) => time.replacen('T', " ", 1) + " +0000 UTC",
        None => time.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde::de::{DeserializeOwned, Error, Visitor};
    use serde_json::json;

    use super::*;
    use crate::cli::output::template::Template;
    use crate::model::engine::{Driver, container_spec, image, network, node, service, swarm};
    use crate::model::engine::{system, task, volume};

    /// A deserializer that returns the requested struct's name and fields as its error.
    struct Fields;

    impl<'de> serde::Deserializer<'de> for Fields {
        type Error = serde::de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Self::Error> {
            Err(Error::custom("no struct"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            name: &'static str,
            fields: &'static [&'static str],
            _visitor: V,
        ) -> Result<V::Value, Self::Error> {
            Err(Error::custom(format!("{name} {}", fields.join(" "))))
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
            option unit unit_struct newtype_struct seq tuple tuple_struct map enum identifier
            ignored_any
        }
    }

    fn fields<T: DeserializeOwned>() -> String {
        let names = T::deserialize(Fields).map(drop).unwrap_err().to_string().replace("r#", "");
        // Fields without an explicit JSON name are listed in snake case.
        let words = names.split_inclusive(['_', ' ']).map(|word| word.trim_end_matches('_'));
        words.map(|word| word[..1].to_uppercase() + &word[1..]).collect()
    }

    #[test]
    fn type_table_covers_all_api_fields() {
        for expected in [
            fields::<service::Service>(),
            fields::<service::ServiceSpec>(),
            fields::<service::ServiceMode>(),
            fields::<service::UpdateConfig>(),
            fields::<service::PortConfig>(),
            fields::<service::Endpoint>(),
            fields::<service::UpdateStatus>(),
            fields::<task::TaskSpec>(),
            fields::<task::ResourceRequirements>(),
            fields::<task::Resources>(),
            fields::<task::RestartPolicy>(),
            fields::<task::Placement>(),
            fields::<Driver>(),
            fields::<container_spec::ContainerSpec>(),
            fields::<container_spec::Privileges>(),
            fields::<container_spec::Mount>(),
            fields::<container_spec::BindOptions>(),
            fields::<container_spec::VolumeOptions>(),
            fields::<container_spec::TmpfsOptions>(),
            fields::<container_spec::HealthConfig>(),
            fields::<node::Node>(),
            fields::<node::NodeSpec>(),
            fields::<node::NodeDescription>(),
            fields::<node::EngineDescription>(),
            fields::<node::NodeStatus>(),
            fields::<node::ManagerStatus>(),
            fields::<system::SwarmInfo>(),
            fields::<swarm::Swarm>(),
            fields::<swarm::SwarmSpec>(),
            fields::<swarm::CaConfig>(),
            fields::<network::NetworkResource>(),
            fields::<network::IpamConfig>(),
            fields::<volume::Volume>(),
            fields::<image::RootFs>(),
        ] {
            let (name, fields) = expected.split_once(' ').unwrap();
            for field in fields.split(' ') {
                assert!(field_type(name, field).is_some(), "{name} has no {field}");
            }
        }
    }

    #[test]
    fn type_table_defines_all_referenced_structs() {
        let fields = TYPES.lines().flat_map(|line| line.split(' ').skip(1));
        let kinds = fields.filter_map(|field| field.split_once(':'));
        for (_, kind) in kinds {
            let kind = kind.trim_start_matches(['*', '[', ']', '{', '}']);
            let simple =
                ["text", "number", "truth", "time", "span", "bytes", "@", "Empty"].contains(&kind);
            let declared = TYPES.lines().any(|line| line.split(' ').next() == Some(kind));
            assert!(simple || declared, "{kind}");
        }
    }

    fn check(kind: &'static str, value: &Value, cases: &[(&str, &str)]) {
        for (text, expected) in cases {
            let filled = Template::parse(text).and_then(|it| it.execute(value.clone(), kind));
            assert_eq!(filled.unwrap_or_else(|error| error.to_string()), *expected, "{text}");
        }
    }

    #[test]
    fn service_fields_print_as_in_go() {
        let container = json!({"Image": "a", "StopGracePeriod": 3_000_000_000u64});
        let service = json!({
            "ID": "s1", "CreatedAt": "2026-11-22T10:21:42.29Z", "Endpoint": {"Spec": {}},
            "Spec": {
                "Name": "web", "Labels": {"x": "1"}, "Mode": {"Global": {}},
                "UpdateConfig": {"Parallelism": 1, "Delay": 10_000_000_000u64},
                "TaskTemplate": {"ContainerSpec": container, "Resources": {"Limits": {}}}
            }
        });
        check(
            "Service",
            &service,
            &[
                (
                    "{{if .Spec.Mode.Global}}global{{end}}{{if .Spec.Mode.Replicated}}x{{end}}",
                    "global",
                ),
                (
                    "{{with .Spec.TaskTemplate.Resources}}{{if .Limits}}limits{{end}}{{end}}",
                    "limits",
                ),
                ("{{if .Spec.TaskTemplate.ContainerSpec.Sysctls}}x{{end}}", ""),
                ("{{.Spec.UpdateConfig.Delay}} {{.Spec.UpdateConfig.Monitor}}", "10s 0s"),
                ("{{with .Spec.TaskTemplate}}{{.ContainerSpec.StopGracePeriod}}{{end}}", "3s"),
                ("{{json .Spec.UpdateConfig.Delay}}", "10000000000"),
                ("{{.CreatedAt}}", "2026-11-22 10:21:42.29 +0000 UTC"),
                ("{{json .CreatedAt}}", "\"2026-11-22T10:21:42.29Z\""),
                (
                    "{{.Endpoint.Ports}} {{len .Endpoint.Ports}} {{json .Endpoint.Ports}}",
                    "[] 0 null",
                ),
                ("{{.Spec.TaskTemplate.ContainerSpec.Labels}} {{.UpdateStatus}}", "map[] <nil>"),
                ("{{.Spec.Labels.x}} {{.Spec.Labels.X}} {{.spec.labels}}", "1 <no value> map[x:1]"),
                ("[{{index .Spec.Labels \"y\"}}] {{.Spec.Annotations.Name}}", "[] web"),
            ],
        );
    }

    #[test]
    fn unknown_fields_fail_but_omitted_fields_do_not() {
        let error = |position: &str, reason: &str| {
            format!(
                "template parsing error: template: :1: executing \"\" at <{position}>: {reason}"
            )
        };
        let service = json!({"Spec": {"Name": "web"}, "Endpoint": {}});
        for (position, reason) in [
            (".Spec.Nmae", "can't evaluate field Nmae"),
            (".Spec.Leader", "can't evaluate field Leader"),
            (".Spec.Name.First", "can't evaluate field First"),
            (".Endpoint.Ports.TargetPort", "can't evaluate field TargetPort"),
            (".UpdateStatus.State", "nil pointer evaluating *UpdateStatus.State"),
        ] {
            let (text, expected) = (format!("{{{{{position}}}}}"), error(position, reason));
            check("Service", &service, &[(text.as_str(), expected.as_str())]);
        }
        let guarded = [
            ("{{if and .UpdateStatus .UpdateStatus.State}}a{{else}}b{{end}}", "b"),
            ("{{or (not .UpdateStatus) .UpdateStatus.State}}", "true"),
        ];
        check("Service", &service, &guarded);
        let node = json!({"Status": {"State": "ready"}, "ManagerStatus": {"Addr": "a"}});
        let leader = error(".Status.Leader", "can't evaluate field Leader");
        check(
            "Node",
            &node,
            &[
                ("{{.ManagerStatus.Leader}} [{{.Status.Message}}]", "false []"),
                ("{{json .ManagerStatus}}", "{\"Addr\":\"a\"}"),
                ("{{.Status.Leader}}", leader.as_str()),
            ],
        );
        check("Info", &json!({"Swarm": {}}), &[("{{.Swarm.Nodes}} {{.Swarm.Managers}}", "0 0")]);
    }
}
