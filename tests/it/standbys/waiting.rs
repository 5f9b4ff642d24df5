//! A board that boots without the node that may have taken over from it.

use crate::site::{PI1, PI2, Site};

const WAITS: &str = "may have taken over";

/// pi1 has the project's data, and pi2 its standby.
fn with_standby(site: &Site, options: &str) -> String {
    site.compose_file(&["db: image: plain, volumes: ['data:/data']"]);
    site.run("compose up -d");
    site.run("compose move pi1");
    site.run("compose exec -T db sh -c 'echo first >/data/rows'");
    site.run(&format!("compose standby add {options}")).err
}

/// Cuts the power of both nodes, boots pi1, and returns the reason why its task waits.
fn boot_alone(site: &mut Site) -> String {
    site.lose(PI1);
    site.lose(PI2);
    site.boot(PI1);
    site.node().wait("db waits", || {
        Some(site.try_run("compose ps").out).filter(|listing| listing.contains(WAITS))
    })
}

fn wait_until_running(site: &Site) {
    site.node().wait("db runs", || {
        (site.try_run("compose exec -T db cat /data/rows").out == "first\n").then_some(())
    });
}

#[test]
fn one_of_two_managers_waits_for_the_other_or_for_a_takeover() {
    let mut site = Site::new(2);
    site.promote_second();
    let added = with_standby(&site, "");
    assert!(added.contains("the services wait for pi2 or for 'skep takeover'"), "{added}");
    assert_eq!(site.run("volume standby ls --format {{.StartAloneAfter}}").out, "never\n");
    assert!(boot_alone(&mut site).contains("skep takeover"));
    let question = site.try_run("takeover </dev/null").out;
    assert!(question.contains("If pi2 has taken over, these lack its writes"), "{question}");
    site.run("takeover --force");
    wait_until_running(&site);
}

#[test]
fn a_sole_manager_needs_one_takeover_while_the_node_of_its_standby_stays_off() {
    let mut site = Site::new(2);
    with_standby(&site, "");
    assert!(boot_alone(&mut site).contains("skep takeover"));
    let output = site.run("takeover").out;
    assert!(output.contains("app_data continues from the files on this node"), "{output}");
    wait_until_running(&site);

    site.cluster.power_cycle(PI1, |_| {});
    wait_until_running(&site);
    site.boot(PI2);
    site.wait_for_output("volume standby ls --format {{.State}}:{{.Problem}}", "Current:\n");
}

#[test]
fn a_sole_manager_starts_alone_if_the_user_has_asked_for_that() {
    let mut site = Site::new(2);
    let added = with_standby(&site, "--start-alone-after 10s");
    assert!(added.contains("it starts the services after 10s"), "{added}");
    boot_alone(&mut site);
    wait_until_running(&site);
}
