//! The Go type of each field of the API, derived from the structs that `engine!` declares.

use std::sync::LazyLock;

use skep_model::engine::reflect::{Field, Fields, Reflect, Shape};
use skep_model::engine::{event, image, network, node, payload, service, system, volume};

/// The fields that only Docker's Go structs have, or that have another type there. A field without
/// a colon is a string, and one with an empty type is plain JSON. `@` marks an embedded struct,
/// which is flattened in the JSON.
const GO_FIELDS: &str = "\
Service Meta:@
ServiceSpec Annotations:@
UpdateConfig Monitor:span
TaskSpec PluginSpec:*Empty NetworkAttachmentSpec:*Empty
ResourceRequirements SwapBytes:*number MemorySwappiness:*number
Mount ImageOptions:*Empty ClusterOptions:*Empty
Payload Meta:@
PayloadSpec Annotations:@
Node Meta:@
NodeSpec Annotations:@
NodeDescription CSIInfo:[]Empty
Info SystemStatus:[][]text KernelMemory:truth KernelMemoryTCP:truth ClusterStore ClusterAdvertise
Info ProductLicense DefaultAddressPools:[]Empty FirewallBackend:*Empty CDISpecDirs:[]text
Info DiscoveredDevices:[]Empty Containerd:*Empty NRI:*Empty ClientInfo:ClientVersion
Info ServerErrors:[]text ClientErrors:[]text Plugins: RegistryConfig: GenericResources:
Info ContainerdCommit: RuncCommit: InitCommit:
Runtime RuntimeArgs:[]text Status:{}text
Swarm Meta:@ JoinTokens:*Empty
SwarmSpec Annotations:@
ExternalCa Protocol Options:{}text CACert
Versions Client:ClientVersion Server:*SystemVersion
ClientVersion Platform:*PlatformName Version ApiVersion DefaultAPIVersion GitCommit GoVersion Os
ClientVersion Arch BuildTime Context Experimental:truth Debug:truth Plugins:[]Empty
ClientVersion Warnings:[]text
NetworkResource Status:*Empty
IpamConfig AuxAddress:{}text
Volume Status:{}text ClusterVolume:*Empty
ImageInspect OsVersion Container ContainerConfig:*Empty VirtualSize:number Descriptor:*Empty
ImageInspect Manifests:[]Empty Identity:*Empty
ImageConfig OnBuild:[]text Shell:[]text ArgsEscaped:truth Hostname Domainname Image
ImageConfig AttachStdin:truth AttachStdout:truth AttachStderr:truth Tty:truth OpenStdin:truth
ImageConfig StdinOnce:truth
RootFs BaseLayer";

/// The name of a struct, one of its fields, and the type of that field.
type Row = (&'static str, Field, String);

/// The fields of all structs that a template can reach.
static API_FIELDS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let mut rows = Vec::new();
    for root in [
        &mut service::Service::default() as &mut dyn Reflect,
        &mut node::Node::default(),
        &mut payload::Payload::default(),
        &mut system::Info::default(),
        &mut system::SystemVersion::default(),
        &mut network::NetworkResource::default(),
        &mut volume::Volume::default(),
        &mut event::EventMessage::default(),
        &mut image::ImageInspect::default(),
    ] {
        describe(root, None, &mut rows);
    }
    rows
});

/// Returns the type of `value`, and adds the fields of the structs within it to `rows`.
fn describe(value: &mut dyn Reflect, go_type: Option<&str>, rows: &mut Vec<Row>) -> String {
    let name = match value.reset() {
        Shape::Struct(name, table) => {
            for field in Fields::new(table) {
                let Some(child) = value.child(field.index, "") else { break };
                let kind = describe(child, field.go_type(), rows);
                rows.push((name, field, kind));
            }
            return name.to_owned();
        }
        Shape::Option => "*",
        Shape::List => "[]",
        Shape::Map => "{}",
        Shape::Bool(_) => "truth",
        Shape::String(_) | Shape::Enum(_) => go_type.unwrap_or("text"),
        _ => go_type.unwrap_or("number"),
    };
    let item = value.child(0, "").map(|item| describe(item, go_type, rows));
    name.to_owned() + &item.unwrap_or_default()
}

/// The type of a struct's field, or `None` if there is no such field.
pub(super) fn field_type(struct_name: &str, name: &str) -> Option<&'static str> {
    let lines =
        GO_FIELDS.lines().filter_map(|line| line.strip_prefix(struct_name)?.strip_prefix(' '));
    let fields = lines.flat_map(|line| line.split(' '));
    let mut fields = fields.map(|field| field.split_once(':').unwrap_or((field, "text")));
    if let Some((_, kind)) = fields.find(|(declared, _)| declared.eq_ignore_ascii_case(name)) {
        return Some(kind);
    }
    let row =
        API_FIELDS.iter().find(|(owner, field, _)| *owner == struct_name && field.has_key(name));
    row.map(|(.., kind)| kind.as_str())
}
