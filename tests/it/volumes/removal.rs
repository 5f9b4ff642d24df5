//! `volume inspect`, `rm`, `ls` and `prune` on a manager, while the volume is on a worker.

use crate::node::run_checked;
use crate::site::{PI1, PI2, Site};

const REMOVE: &str = "volume rm -f app_data";

fn up_on_the_worker(site: &Site) {
    site.compose_file(&["db: image: db, volumes: [data:/data]"]);
    site.run("node update --availability pause pi1");
    site.run("compose up -d");
    site.run("node update --availability active pi1");
    site.run("compose exec -T db sh -c 'test ! -e /data/rows && touch /data/rows'");
}

/// Removes the volume as another client does, and returns the response.
fn remove_as(site: &Site, agent: &str, prefix: &str) -> String {
    let mut curl = site.node().command("curl");
    curl.args(["-si", "-XDELETE", "-A", agent, "--unix-socket"]).arg(site.node().socket());
    let output = run_checked(curl.arg(format!("http://localhost{prefix}/volumes/app_data")));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_manager_finds_and_removes_a_workers_volume() {
    let site = Site::new(2);
    up_on_the_worker(&site);
    let path = site.path(PI2, "app_data");
    let found = site.run("volume inspect -f {{.Status.Node}}:{{.Mountpoint}} app_data");
    assert_eq!(found.out, format!("pi2:{}\n", path.display()));
    for (line, out) in [("volume ls -q", ""), ("volume prune -af", "Total reclaimed space: 0B\n")] {
        let output = site.run(line);
        assert!(output.out == out && output.err.contains("volumes on pi2"), "{output:?}");
    }
    for bind in ["./data", "~/files"] {
        assert!(site.fails(&format!("volume rm -f {bind}")).contains("never deletes a bind"));
    }
    site.run("compose stop");
    site.run(&site.remedy(&site.fails(REMOVE), "service rm", "app_db"));

    // These requests concern only the manager.
    site.fails("volume rm --node self app_data");
    site.fails("volume rm --node pi1 app_data");
    let own = format!("/skep/nodes/{}", site.cluster.id(PI1));
    let response = remove_as(&site, "Docker-Client/28", &own);
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    assert!(response.contains("X-Skep-Error-Code: other"), "{response}");
    assert!(path.exists());
    assert!(remove_as(&site, "Docker-Client/28", "").starts_with("HTTP/1.1 204"));

    up_on_the_worker(&site);
    site.run("compose down");
    site.run(REMOVE);
    up_on_the_worker(&site);
}

#[test]
fn a_removal_fails_while_another_copy_would_remain() {
    let mut site = Site::new(2);
    up_on_the_worker(&site);
    site.run("volume standby add --max-pause 20s app_data");
    site.run("compose down");
    site.run(&site.remedy(&site.fails(REMOVE), "volume standby rm", "app_data"));

    site.run("volume create app_data");
    let refusal = site.fails(REMOVE);
    assert!(refusal.contains("--node pi2 app_data' (the current data)"), "{refusal}");
    site.run(&site.remedy(&refusal, "volume rm --node self", "app_data"));
    assert!(!site.path(PI1, "app_data").exists() && site.path(PI2, "app_data").exists());

    site.switch_off(PI2);
    assert!(site.fails("volume inspect app_data").contains("it is on pi2"));
    site.run(&site.remedy(&site.fails(REMOVE), "volume release", "app_data"));
    site.run(REMOVE);
}
