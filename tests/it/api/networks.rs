//! Tests the network API with the Docker CLI.

use super::docker::{create_args, for_each_client};
use crate::client::row;

const VIPS: &str = "{{range .Endpoint.VirtualIPs}}{{.Addr}} {{end}}";

#[test]
fn network_lifecycle() {
    for_each_client(|docker, _| {
        let create = ["network", "create", "-d", "overlay"];
        let flags = ["--attachable", "--label", "a=b", "--opt", "encrypted", "front"];
        let front = docker.ok(&[&create[..], &flags].concat()).trim().to_owned();
        assert_eq!(front.len(), 25, "{front}");
        let duplicate = docker.fails(&[&create[..], &["front"]].concat());
        assert!(duplicate.contains("network with name front already exists"), "{duplicate}");
        let back = ["--internal", "--subnet", "10.99.0.0/24", "--gateway", "10.99.0.254", "back"];
        let back = docker.ok(&[&create[..], &back].concat()).trim().to_owned();

        let table = docker.ok(&["network", "ls", "-f", "driver=overlay"]);
        assert_eq!(row(&table, 1, "front"), [&front[..12], "front", "overlay", "swarm"], "{table}");
        assert_eq!(docker.ok(&["network", "ls", "-q", "-f", "label=a=b"]).trim(), &front[..12]);
        assert_eq!(docker.ok(&["network", "ls", "-q", "-f", "name=^front$"]).trim(), &front[..12]);
        assert_eq!(docker.ok(&["network", "ls", "-q", "-f", "name=^ront$"]), "");
        let template = "{{.Attachable}} {{.Internal}} {{.Options}} {{(index .IPAM.Config 0).Subnet}} \
                     {{(index .IPAM.Config 0).Gateway}}";
        let inspect = |name: &str| docker.ok(&["network", "inspect", "--format", template, name]);
        assert_eq!(inspect("front"), "true false map[encrypted:] 10.0.1.0/24 10.0.1.1\n");
        assert_eq!(inspect(&back[..6]), "false true map[] 10.99.0.0/24 10.99.0.254\n");

        let network_flags = ["--network", "front", "--network", "name=back,alias=db", "x/web:1"];
        docker.ok(&create_args(&[&["web"][..], &network_flags].concat()));
        let vips = docker.ok(&["service", "inspect", "--format", VIPS, "web"]);
        assert_eq!(vips, "10.0.1.2/24 10.99.0.1/24 \n");
        let task = docker.ok(&["service", "ps", "-q", "--no-trunc", "web"]).trim().to_owned();
        let attachments =
            "{{range .NetworksAttachments}}{{.Network.Spec.Name}} {{.Addresses}} {{end}}";
        let attachments = docker.ok(&["inspect", "--type", "task", "--format", attachments, &task]);
        assert_eq!(attachments, "front [10.0.1.3/24] back [10.99.0.2/24] \n");
        let alias = "{{range .Spec.TaskTemplate.Networks}}{{.Target}} {{.Aliases}} {{end}}";
        let alias = docker.ok(&["service", "inspect", "--format", alias, "web"]);
        assert_eq!(alias, format!("{front} [] {back} [db] \n"));
        let verbose =
            "{{range $name, $it := .Services}}{{$name}} {{$it.VIP}} {{len $it.Tasks}}{{end}}";
        let verbose = docker.ok(&["network", "inspect", "-v", "--format", verbose, "front"]);
        assert_eq!(verbose, "web 10.0.1.2 1\n");

        let used = docker.fails(&["network", "rm", "front"]);
        assert!(used.contains(&format!("network {front} is in use by service ")), "{used}");
        assert_eq!(docker.ok(&["network", "prune", "-f"]), "", "nothing is unused");
        docker.ok(&["service", "update", "-d", "--network-rm", "front", "web"]);
        let vips = docker.ok(&["service", "inspect", "--format", VIPS, "web"]);
        assert_eq!(vips, "10.99.0.1/24 \n");
        docker.ok(&["service", "rm", "web"]);
        let pruned = docker.ok(&["network", "prune", "-f", "--filter", "label=a"]);
        assert_eq!(pruned, "Deleted Networks:\nfront\n\n");
        assert_eq!(docker.ok(&["network", "rm", "back"]), "back\n");
        assert!(docker.fails(&["network", "rm", "back"]).contains("back"));
    });
}

#[test]
fn invalid_networks_are_rejected() {
    for_each_client(|docker, _| {
        docker.ok(&["network", "create", "-d", "overlay", "--subnet", "10.99.0.0/24", "one"]);
        for (arguments, expected) in [
            (&["-d", "host", "x"][..], "networks of driver host"),
            (&["-d", "macvlan", "x"], "plugin \"macvlan\" not found"),
            (&["-d", "overlay", "host"], "operation is not permitted on predefined host network"),
            (
                &["-d", "overlay", "--subnet", "10.99.0.128/25", "x"],
                "Pool overlaps with other one on this address space: 10.99.0.128/25 with \
                 10.99.0.0/24 of network one",
            ),
            (&["-d", "overlay", "--ingress", "x"], "is already present"),
        ] {
            let error = docker.fails(&[&["network", "create"], arguments].concat());
            assert!(error.contains(expected), "{arguments:?}: {error}");
        }
        let error = docker.fails(&create_args(&["web", "--network", "docker_gwbridge", "x/web:1"]));
        assert!(error.contains("cannot be used with services"), "{error}");
    });
}

#[test]
fn port_conflict_error_names_the_owner() {
    for_each_client(|docker, _| {
        let id = docker.ok(&create_args(&["web", "-p", "80:80", "x/web:1"])).trim().to_owned();
        for port in ["80:8080", "79-81:79-81", "target=80,published=80,mode=host"] {
            let error = docker.fails(&create_args(&["other", "-p", port, "x/web:1"]));
            let expected =
                format!("port '80' is already in use by service 'web' ({id}) as an ingress port");
            assert!(error.contains(&expected), "{port}: {error}");
        }
        for port in ["7947:80", "7948:80/udp"] {
            let error = docker.fails(&create_args(&["other", "-p", port, "x/web:1"]));
            assert!(error.contains("is already in use by the routing mesh"), "{port}: {error}");
        }
        docker.ok(&create_args(&["udp", "-p", "80:80/udp", "x/web:1"]));
        docker.ok(&create_args(&["range", "-p", "8000-8002:80", "x/web:1"]));
        let ports = "{{range .Endpoint.Ports}}{{.PublishedPort}}>{{.TargetPort}} {{end}}";
        let range = docker.ok(&["service", "inspect", "--format", ports, "range"]);
        assert_eq!(range, "8000>80 8001>80 8002>80 \n");
        docker.ok(&create_args(&["dynamic", "-p", "80", "x/web:1"]));
        let dynamic = docker.ok(&["service", "inspect", "--format", ports, "dynamic"]);
        assert_eq!(dynamic, "30000>80 \n");
    });
}
