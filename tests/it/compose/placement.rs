//! Where `compose up` starts new services, and how configuration follows one that has moved.

use crate::cluster::task_nodes;
use crate::node::CommandOutput;
use crate::site::{PI1, PI2, Site};

#[test]
fn configuration_follows_a_moved_service() {
    let site = Site::new(2);
    let up = |extra: &str| {
        site.compose_file(&[format!(
            "db: image: db, volumes: [./data:/data, ./app.conf:/app.conf, {extra}]"
        )]);
        site.run("compose up -d");
    };
    site.put(PI1, "~/app/app.conf", "first");
    up("");
    site.run("volume move ./data pi2");
    assert_eq!(site.read("db", "/app.conf"), "first");

    site.put(PI1, "~/app/app.conf", "edited");
    up("");
    assert_eq!(site.read("db", "/app.conf"), "edited");
    site.put(PI1, "~/app/extra.conf", "added");
    up("./extra.conf:/extra.conf:ro");
    assert_eq!(site.read("db", "/extra.conf"), "added");
    site.wait_on("db", PI2);

    site.put(PI2, "~/app/app.conf", "edited on pi2");
    site.put(PI1, "~/app/app.conf", "restarted");
    let conflict = site.fails("compose restart");
    assert!(conflict.contains("changed on both pi1 and pi2"), "{conflict}");
    site.run("volume sync --prefer pi1 ./app.conf pi2");
    for text in ["restarted", "restarted again"] {
        site.put(PI1, "~/app/app.conf", text);
        site.run("compose restart");
        assert_eq!(site.read("db", "/app.conf"), text);
    }
    let files = site.path(PI2, "~/app").read_dir().unwrap().flatten();
    let mut kept = Vec::from_iter(files.flat_map(|it| std::fs::read_to_string(it.path())));
    kept.sort();
    assert_eq!(
        Vec::from_iter(kept.iter().map(|it| it.trim())),
        ["added", "edited on pi2", "restarted again"]
    );

    site.put(PI1, "~/app/app.conf", "edited before the move");
    for typo in [
        "volume move data pi1",
        "volume standby add data",
        "volume release data",
        "volume inspect data",
    ] {
        assert!(site.fails(typo).contains("write ./data"), "{typo}");
    }
    assert!(!site.fails("volume inspect other").contains("write ./"));
    assert!(site.fails("volume inspect ./other").contains("no service stores data in"));
    let inspected =
        site.run("volume inspect --format '{{.Mountpoint}} {{.Status.Node}}' ./data").out;
    assert_eq!(inspected, site.expand("~/app/data pi2\n"));
    site.run("volume move ./data pi1");
    assert_eq!(site.read("db", "/app.conf"), "edited before the move");
}

#[test]
fn services_that_refer_to_their_host_start_on_the_deploying_node() {
    let site = Site::new(2);
    // The scheduler would prefer pi2, which has fewer tasks.
    let load =
        "load: image: plain, deploy: {replicas: 3, placement: {constraints: [node.role==manager]}}";
    site.compose_file(&[load]);
    site.run("compose up -d");
    std::fs::create_dir(site.path(PI1, "~/empty")).unwrap();
    site.compose_file(&[
        load,
        "path: image: plain, volumes: ['~/empty:/config']",
        "network: image: plain, network_mode: host",
        "gateway: image: plain, extra_hosts: ['host.docker.internal:host-gateway']",
    ]);
    let up = site.run("compose up -d");
    for service in ["path", "network", "gateway"] {
        assert_placed(&site, &up, service, PI1);
    }
}

#[test]
fn the_new_volumes_of_a_project_share_a_node() {
    let site = Site::new(2);
    site.compose_file(&[
        "a: image: plain, volumes: [data:/data]",
        "b: image: plain, volumes: [cache:/data]",
        "c: image: db",
    ]);
    let up = site.run("compose up -d");
    let n = if task_nodes(site.node(), "app_a") == [site.cluster.id(PI1)] { PI1 } else { PI2 };
    for service in ["a", "b", "c"] {
        assert_placed(&site, &up, service, n);
    }
}

/// Checks that a service runs on node `n`, and that `up` has said so.
fn assert_placed(site: &Site, up: &CommandOutput, service: &str, n: usize) {
    let name = format!("app_{service}");
    assert_eq!(task_nodes(site.node(), &name), [site.cluster.id(n)], "{name}: {up:?}");
    let (start, end) = (format!("Service {service} "), format!(" on pi{}", n + 1));
    let mut lines = up.out.lines().chain(up.err.lines());
    assert!(lines.any(|it| it.starts_with(&start) && it.ends_with(&end)), "{name}: {up:?}");
}
