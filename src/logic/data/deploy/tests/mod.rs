//! Labels, claims, pins, refusals and warnings for small stacks on the nodes `here`, `n2` and `n3`.

use skep_model::data_name::DataName;
use skep_model::engine::deployment::DataPlan;

use self::fixture::{Outcome, deploy, node_name};

mod fixture;
mod lost_binds;

impl Outcome {
    /// `expected` is empty, or the kind of the only message and a part of its text.
    fn assert_message(&self, expected: &str, case: &str) {
        let matches = match (&self.messages[..], expected.split_once(' ')) {
            ([only], Some((kind, text))) => only.starts_with(kind) && only.contains(text),
            (all, expected) => all.is_empty() && expected.is_none(),
        };
        assert!(matches, "{case}: expected {expected:?}, found {:?}", self.messages);
    }
}

#[test]
fn a_refusal_records_its_remedy_and_its_names() {
    let plan = deploy("a v w", "claim v n2 a, claim w n3 a").plan;
    let service = &plan.services[0];
    let problem = &service.errors[0];
    assert_eq!(
        problem.cause,
        "volume \"v\" is on n2 and volume \"w\" on n3, but they must be on one node"
    );
    assert_eq!(problem.names, ["v", "w"]);
    assert_eq!(Vec::from_iter(problem.commands()), ["skep volume move v n3"]);
    assert!(problem.remedy[0].is_pasteable);
}

#[test]
fn labels_declare_binds_and_groups() {
    // For each service: binds | group | constraints.
    for (file, facts, expected) in [
        ("a ./x:ro replicas:2, b /srv/b v", "", "/p/x||, /srv/b||"),
        (
            "a /srv/a:ro, b /srv/b replicas:2, c /srv/c global, d /srv/d shared",
            "",
            "||, ||, ||, ||",
        ),
        ("a / /etc/localtime /dev/x /run/a /srv/a.sock /a/{{.Node.ID}}", "", "||"),
        ("a /srv/a", "socket /srv/a n2", "||"),
        ("a /nas", "content /nas here, network /nas n2, network /nas n3", "||"),
        ("a /nas", "network /nas n2", "/nas||"),
        ("a /nas only:n2", "runs n2 a /nas listed:/nas, network /nas n2", "/nas||"),
        ("a /srv/a/b, b /srv/a:ro", "", "/srv/a/b|/srv/a /srv/a/b|, /srv/a|/srv/a /srv/a/b|"),
        (
            "a v only:n2, b w, c v:ro w:ro, d x",
            "",
            "|v w|only==n2, |v w|only==n2, |v w|only==n2, ||",
        ),
        ("a mem, b mem, c nfs, d nfs", "", "|mem|, |mem|, ||, ||"),
    ] {
        let describe = |DataPlan { binds, group, constraints, .. }| {
            [DataName::join(&binds, " "), DataName::join(&group, " "), constraints.join(" ")]
                .join("|")
                .replace("node.hostname", "only")
        };
        let found: Vec<_> =
            deploy(file, facts).plan.services.iter().map(|it| describe(it.data.clone())).collect();
        assert_eq!(found.join(", "), expected, "{file} with {facts}");
    }
}

#[test]
fn binds_are_claimed_where_their_data_is() {
    // A claim is `SERVICE@NODE`, and has no node if it is dropped.
    for (file, facts, claims, message) in [
        ("a ./x", "", "a@here", ""),
        ("a ./x only:n2", "", "a@n2", "W the constraints exclude this node"),
        ("a ./x", "content /p/x n3", "a@n3", ""),
        ("a /s", "", "", ""),
        ("a /s", "empty /s here, content /s n2", "a@n2", ""),
        ("a /s", "content /s n2, content /s here", "a@here", "W has content on here, n2"),
        ("a /s v", "content /s here, content /s n2, copy v n2", "a@n2", "W uses the path on n2"),
        ("a /s", "down n3", "", "W cannot ask n3"),
        ("a ./x", "down n3, stamped /p/x n3", "a@n3", "W cannot ask n3"),
        ("a ./x", "down n3, stamped /p/x n3, released /p/x n3", "a@here", "W cannot ask n3"),
        ("a /s", "runs n3 a /s, content /s here", "a@n3", "W has content on here"),
        ("a ./x", "runs n3 a ./x pin:n2", "a@n2", ""),
        (
            "a ./x",
            "runs n2 a ./x listed:/p/x, claim /p/x n2 a, content /p/x here",
            "",
            "W no effect",
        ),
        ("b ./x", "runs n2 a ./x pin:n2, prune", "b@n2", ""),
        ("b /s", "runs n2 a /s listed:/s, claim /s n2 a, prune", "", ""),
        ("a /s only:n2, b /s only:n3", "content /s n2", "a@n2", "W no node suits them all"),
        // The claims on paths that the service no longer mounts.
        ("a v", "runs n2 a v, claim /s n2 a", "a@", ""),
        ("a v", "runs n2 a v, claim /s n2 a, content /s n2", "", ""),
        ("a v", "runs n2 a v, claim /s n2 a, down n2", "", ""),
        // The claims of removed services.
        ("a ./x", "claim /p/x here a", "a@ a@here", ""),
        ("b ./x", "claim /p/x n2 a", "a@ b@here", ""),
        ("a /s", "claim /s n2 a, empty /s n2", "a@ a@n2", ""),
        ("a /s", "claim /s n2 a, content /s n2, content /s here", "", "W has content on"),
        ("a ./x", "claim /p/x n2 a, down n2", "", "W is on n2, which is down"),
        ("a ./x", "claim /p/x n2 a, content /p/x n2, content /p/x here", "", "W have no effect"),
        ("b ./x", "claim /p/x n2 a, content /p/x n2, content /p/x here", "", "W have no effect"),
        ("a /s", "claim /s gone a, content /s n3", "", "W which was removed"),
        ("a ./x", "used /p/x gone a, content /p/x here", "", "W which was removed"),
        ("a ./x", "used /p/x n2 a, empty /p/x n2, content /p/x here", "", "W have no effect"),
        ("a ./x", "used /p/x n2 a, empty /p/x n2", "a@ a@here", ""),
        ("a /s", "claim /s old-n3 a, content /s n2, content /s n3", "", "W release --to n3 /s"),
    ] {
        let (outcome, case) = (deploy(file, facts), format!("{file} with {facts}"));
        let found = outcome
            .plan
            .claims
            .iter()
            .map(|it| format!("{}@{}", it.service, node_name(&it.node_id)));
        assert_eq!(found.collect::<Vec<_>>().join(" "), claims, "{case}");
        outcome.assert_message(message, &case);
    }
}

#[test]
fn pins_remain_only_for_global_services() {
    for (file, facts, pins) in [
        ("a ./x, b v", "runs n2 a ./x pin:n2, runs n2 b v pin:n2", "- -"),
        ("a ./x global, b ./y global", "runs n2 a ./x global pin:n2", "n2 -"),
    ] {
        let outcome = deploy(file, facts);
        let pin = |id: &str| if id.is_empty() { "-" } else { node_name(id) };
        assert_eq!(
            outcome.plan.services.iter().map(|it| pin(&it.pin)).collect::<Vec<_>>().join(" "),
            pins,
            "{file} with {facts}"
        );
    }
}

#[test]
fn changes_that_endanger_data_are_refused() {
    let image = "runs n2 a, image a_data_1 n2 a, content a_data_1 n2, prune";
    for (file, facts, message) in [
        (
            "a ./y",
            "runs n2 a ./x pin:n2",
            "E the service has its files on n2, but /p/y is on this node",
        ),
        (
            "a ./y",
            "runs n2 a ./x listed:/p/x, claim /p/x n2 a",
            "E the service has its files on n2",
        ),
        ("a ./y global", "runs n2 a ./x global pin:n2", "E the service has its files on n2"),
        (
            "a ./x",
            "runs gone a ./x pin:gone",
            "E which was removed: remove any service that uses it",
        ),
        (
            "a ./x only:here",
            "runs n2 a ./x pin:n2",
            "E is on n2, which the constraints of a exclude",
        ),
        ("a /s only:n3", "content /s n2", "E copy the files to n3, and deploy again"),
        ("a /s only:n3", "content /s n2, empty /s n3", ""),
        ("a ./x v", "claim v n2 a, content /p/x here", "E first run 'skep volume move v here'"),
        ("b ./x v job once", "claim v n2 a", "E first run 'skep volume move v here'"),
        ("a /s v", "claim v n2 a, empty /s here", "W /s on this node stays empty"),
        ("a v, b w, c v w", "claim v n2 a, claim w n3 b", "E run 'skep volume move v n3'"),
        ("a v only:n3", "runs n2 a v, claim v n2 a", "E exclude: run 'skep volume move v n3'"),
        ("b v only:n3", "runs n2 a v, claim v n2 a, copy v n3, prune", "E volume \"v\" is on n2"),
        ("a v only:n3", "copy v n2", "E 'skep volume rm --node n2 v'"),
        ("a v only:n3", "released v n2", ""),
        ("a v, b v:ro only:n3", "claim v n2 a", "E the constraints of b exclude"),
        ("a v", "claim v n2 a, outdated", "W may be older"),
        ("a v", "claim v gone a", "W so the service will wait"),
        ("a only:n3", image, "E volume \"a_data_1\" is on n2"),
        (
            "a ext only:n3 replicas:2",
            "copy ext n2",
            "E volume ext is on n2, but the service must run on n3",
        ),
        ("a /s", "runs gone a /s listed:/s, claim /s gone a", "W release --to NODE /s'"),
        ("a /s", "runs old-n3 a /s listed:/s, claim /s old-n3 a", "W release --to n3 /s'"),
    ] {
        deploy(file, facts).assert_message(message, &format!("{file} with {facts}"));
    }
}

#[test]
fn second_writers_renames_and_doubtful_mounts_are_reported() {
    let image = "runs n2 a, image a_data_1 n2 a, content a_data_1 n2, prune";
    for (file, facts, message) in [
        // Only n3 has the device.
        ("a stick", "", ""),
        ("a stick only:n2", "", "W satisfies the constraints has the device /dev/stick"),
        // A second writer.
        ("b v", "runs n2 a v", "E service a is not in the file, but still writes to volume \"v\""),
        ("b /s/t", "runs n2 a /s", "E still writes to bind source \"/s/t\""),
        ("b v w", "runs n2 a v, runs n2 b w", "E still writes"),
        ("b v", "runs n2 a v, runs n2 b v", ""),
        ("b v scheduled", "runs n2 a v scheduled", "E still writes"),
        ("b v", "runs n2 a v, prune", ""),
        ("b v", "runs n2 a v replicas:0", ""),
        ("b v:ro any", "runs n2 a v any", ""),
        // A rename. Names with the same first letter have the same image.
        ("a2", image, "E seems to replace a, but would not get its data in /data"),
        ("b image:/data", image, "E mount 'a_data_1:/data' as an external volume"),
        ("b own:/d", "runs n2 a own:/d, copy a_d_1 n2, content a_d_1 n2", "E seems to replace a"),
        ("a2", &image.replace("_1", "_3"), "E mount 'a_data_3:/data' as an external volume"),
        ("b", image, ""),
        ("a2 a_data_1:/data", image, ""),
        ("a2", "runs n2 a, image a_data_1 n2 a, empty a_data_1 n2", ""),
        // Warnings.
        ("a v:/data", &format!("{image}, copy v n2"), "W hides the data in volume a_data_1"),
        ("a own:/data", image, ""),
        ("a v:/db image:/db/data", "", "W the image declares /db/data as a volume"),
        ("a ./settings.json ./db ./conf.d", "", "W /p/settings.json does not exist"),
        ("a ./settings.json", "content /p/settings.json here", ""),
        ("a ./x global", "", "W a global service mounts /p/x of each node"),
        ("a ext replicas:2", "copy ext n2", "W tasks on here, n3 will get an empty volume ext"),
        ("a v, b v replicas:2", "", "W replicas on different nodes do not share it"),
        ("a /s replicas:2", "", "W the service writes to /s"),
        ("a /s:ro /etc/localtime:ro", "", "W the service reads /s"),
    ] {
        deploy(file, facts).assert_message(message, &format!("{file} with {facts}"));
    }
}

#[test]
fn changes_that_drop_claimed_data_are_reported() {
    let image = "runs n2 a, image a_data_1 n2 a, content a_data_1 n2";
    let volume = "runs n2 a v, claim v n2 a, content v n2";
    let bind = "runs n2 a /s listed:/s, claim /s n2 a, content /s n2";
    for (file, facts, message) in [
        ("a w", volume, "E /mnt would start empty, because the new volume \"w\" replaces"),
        ("a /t", volume, "E the new bind source \"/t\" replaces volume \"v\""),
        ("a /t", bind, "E the new bind source \"/t\" replaces bind source \"/s\""),
        ("a /t", &format!("{bind}, empty /t n2"), "W no longer has bind source \"/s\" at /mnt"),
        ("a w", &format!("{volume}, copy w n2"), "W no longer has volume \"v\""),
        ("a image:/mnt", bind, "E the image keeps its data in /mnt, which would no longer be bind"),
        ("a", bind, "W no longer has bind source"),
        (
            "a /s only:n3",
            "runs n2 a /s listed:/s, claim /s n2 a",
            "E exclude: run 'skep volume move /s n3'",
        ),
        ("a w", "runs n2 a v, claim v n2 a, empty v n2", ""),
        ("a v:/other", volume, "W no longer has volume \"v\" at /mnt"),
        ("a v:/other image:/mnt", volume, "E mount that at /mnt again, or run 'skep service rm a'"),
        ("a v subpath", volume, "W no longer has volume \"v\" at /mnt"),
        ("a image:/d", "runs n2 a replicas:2", ""),
        ("a v:/old:ro w", volume, ""),
        ("a image:/d", "runs n2 a own:/d, claim a_d_1 n2 a, content a_d_1 n2", ""),
        ("a2 w", &format!("{volume}, prune"), "E seems to replace a, but would not get its data"),
        ("a2 w", volume, ""),
        ("a2 nfs", &format!("{volume}, prune"), "E seems to replace a"),
        ("a2 /t /s:/old:ro", &format!("{bind}, prune"), "W the service reads /s"),
        ("a2 /t", &format!("{bind}, prune"), "E mount '/s:/mnt' and deploy with --prune"),
        ("a2 /t", &format!("{volume}, prune"), "E seems to replace a"),
        ("a2 w", &format!("{bind}, prune"), "E seems to replace a"),
        ("a2 /t", &format!("{bind}, prune, content /t n2"), ""),
        ("a v:/data", image, "E hides the data in volume a_data_1"),
        ("a ./x:/data", image, "E or run 'skep service rm a' first"),
        ("a v:/data", "image a_data_1 n2 a, content a_data_1 n2", "W hides the data"),
        ("a v:/data", "image a_data_1 n2 a, content a_data_1 n2, claim v n2 a", ""),
        ("a replicas:2", image, "W several replicas do not stay with volume a_data_1"),
        (
            "a w{{.Task.Slot}} replicas:2",
            "runs n2 a v{{.Task.Slot}} replicas:2, claim v1 n2 a, content v1 n2",
            "E the new volume \"w1\" replaces",
        ),
        ("a w", "claim v n2 a, content v n2", "W the data that it had in v on n2"),
        ("a2 w", &format!("{volume}, prune, copy w n2"), ""),
        ("b w", &format!("{volume}, prune"), ""),
        ("a image:/d only:n3", "copy a_d_1 n2", "E volume \"a_d_1\" is on n2"),
        ("a image:/d v", "copy a_d_1 n2, copy v n3", "E skep volume move"),
        ("a image:/data2", image, "E the image now declares /data2 instead of /data"),
        ("a image:/data image:/data2", image, ""),
        ("a v replicas:2", volume, "W several replicas do not stay with volume v on n2"),
        ("a v replicas:2 only:n2", volume, ""),
        ("a ./y", "claim /p/x n2 a, content /p/x n2", "W the data that it had in /p/x on n2"),
        ("a ./y", "claim /p/x n2 a, empty /p/x n2", ""),
        ("a /s", &format!("{bind}, content /s n3"), ""),
        ("a /s", &format!("{bind}, content /s n3, held a"), "W has content on n2, n3"),
    ] {
        deploy(file, facts).assert_message(message, &format!("{file} with {facts}"));
    }
}

#[test]
fn a_deploy_does_not_guess_which_data_a_service_gets() {
    let copies = "copy v n2, copy v n3, content v n3";
    let images = "image a_data_1 n2, image a_data_1 n3, content a_data_1 n2";
    for (file, facts, message) in [
        ("a /s", "used /s n2 a", "W /s no longer exists on n2, so it starts empty"),
        ("b ./x", "used /p/x here a", "W /p/x no longer exists, so it starts empty"),
        (
            "a ./x only:n2 compose",
            "used /p/x n2 a, content /p/x n2",
            "W to start empty, delete it there",
        ),
        (
            "a v ./out skipped, j v ./out once",
            "claim v n2 b, content v n2",
            "W its files in /p/out are there",
        ),
        (
            "a v ./out skipped, j v ./out once",
            "claim v here b, content v here, content /p/out n2",
            "W /p/out has content on n2, and the service uses the path on here",
        ),
        ("a /usb/s", "used /usb/s n2 a, content /usb n2", "W /usb/s no longer exists on n2"),
        ("a /usb/s", "used /usb/s n2 a, empty /usb n2", "E \"/usb/s\" is no longer on n2"),
        ("b ./x", "used /p/x here a-other, runs here a-other ./x", "E 'skep volume release /p/x'"),
        ("a /s", "used /s n2 a, content /s n3", "E 'skep volume release --to n3 /s'"),
        ("a /s", "used /s n2 a, empty /s n2", ""),
        ("a /s", "claim /s n2 a", ""),
        ("a v", copies, "E volume \"v\" has copies on n2, n3"),
        ("a", images, "E release --to NODE a_data_1"),
        ("a v only:n2", copies, ""),
        ("a v:ro", copies, ""),
        ("a v", &format!("{copies}, runs n2 a v replicas:2"), ""),
        ("a v", "copy v n2, copy v n3", ""),
        ("a v", "released v n2, copy v n3, content v n2", ""),
        ("a v", "unmerged n2", "E volume \"v\" would start empty, but may be on n2"),
        ("a own replicas:2", "unmerged n2, claim a_mnt_1 n3 a", "E \"a_mnt_2\" would start empty"),
        ("a own replicas:2", "unmerged n2, claim a_mnt_1 n3 a, claim a_mnt_2 n3 a", ""),
        ("a ./x", "unmerged n2", "E 'skep node rm 0000000000000000000000002'"),
        ("a image:/d", "unmerged n2", "E \"a_d_1\" would start empty"),
        ("a v only:n3, b, c w, d /s", "unmerged n2, claim w n3 c, content /s n3", ""),
    ] {
        deploy(file, facts).assert_message(message, &format!("{file} with {facts}"));
    }
}

#[test]
fn a_renamed_stack_does_not_start_a_second_writer() {
    let volume = "runs n2 a-other v, claim v n2 a-other";
    let bind = "runs n2 a-other /s, claim /s n2 a-other";
    for (file, facts, message) in [
        ("a v", volume, "E service a-other runs the same image and already writes to volume"),
        ("a /s", bind, "E already writes to bind source"),
        ("a v x:/x", "runs n2 a-other v w:/x, claim v n2 a-other", "E shareable: true"),
        ("a ./s x:/x", "runs n2 a-other ./s w:/x, claim /p/s n2 a-other", "E node.hostname==n2"),
        ("a /s x:/x", "runs n2 a-other /s w:/x, claim /s n2 a-other", "W already writes to bind"),
        ("a /t", &format!("{bind}, content /t n2"), "E /s seems to be /t now"),
        ("a /t", &format!("{bind}, content /t n2, content /s n2"), ""),
        ("a /t", &format!("{bind}, content /t n2, unmounted /s n2"), ""),
        ("a v arg:worker", volume, "W already writes to volume"),
        ("a /s", &format!("{bind}, image a-other_data_1 n2 a-other"), "E already writes to bind"),
        ("a nfs", "runs n2 a-other nfs, copy nfs n2", "E already writes to volume"),
        ("a ./s", "runs here a-other ./s pin:here", "E already writes to bind"),
        ("a v scheduled", "runs n2 a-other v scheduled, claim v n2 a-other", "E already writes"),
        ("a v shared", volume, "E already writes to volume"),
        ("a v", &format!("{volume}, runs n2 a v replicas:0"), "E already writes to volume"),
        ("a v device:/s", "runs n2 a-other w device:/s, claim /s n2 a-other", "E writes to bind"),
        (
            "a /s own:/x",
            "runs n2 a-other /s own:/x, claim /s n2 a-other, copy a-other_x_1 n2",
            "E writes to bind",
        ),
        ("a v subpath:x", volume, "E already writes to volume"),
        ("a v subpath:x", "runs n2 a-other v subpath:y, claim v n2 a-other", ""),
        ("a /s shared", bind, ""),
        ("b v", volume, ""),
        ("a v:ro", volume, ""),
        ("a v only:n3", volume, ""),
        ("a v", &format!("{volume}, runs n2 a v"), ""),
    ] {
        deploy(file, facts).assert_message(message, &format!("{file} with {facts}"));
    }
}

#[test]
fn the_notes_say_where_the_data_is() {
    let notes = deploy("a v /s image:/data, b w, c, d x replicas:2", "claim v n2 a").notes;
    let expected = [
        "Service a keeps v, the image's /data, /s on n2",
        "Service b keeps w on the node where it first starts",
    ];
    assert_eq!(notes, expected);
}

#[test]
fn replicas_under_compose_share_one_copy() {
    let spread = "runs n2 a v replicas:2, copy v n2, copy v n3, content v n2";
    let scaled = "runs n2 a v replicas:2 compose, claim v n2 a";
    for (file, facts, note, message) in [
        ("a v replicas:2 compose, b v compose", "copy v n2", "v on n2", ""),
        ("a ext replicas:2 compose", "copy ext n2", "ext on n2", ""),
        ("a /srv/a replicas:2 compose", "content /srv/a n3", "/srv/a on n3", ""),
        ("a v replicas:3 compose", scaled, "", ""),
        ("a /srv/a:ro compose", "content /srv/a n3", "/srv/a on n3", ""),
        ("a /s:ro compose", "runs n2 a /s:ro, empty /s n2, content /s n3", "/s on n3", ""),
        (
            "a /s:ro compose",
            "content /s here, content /s n2, content /s n3",
            "",
            "W whichever node",
        ),
        ("a v:ro replicas:2 compose", spread, "", "E volume release --to"),
        ("a v replicas:2 compose skipped", spread, "", ""),
        ("a v replicas:2 compose", spread, "", "E volume release --to"),
        ("a v replicas:2", scaled, "", "W do not stay with volume v"),
    ] {
        let outcome = deploy(file, facts);
        outcome.assert_message(message, file);
        assert!(outcome.notes.concat().contains(note), "{file}: {:?}", outcome.notes);
    }
    let outcome = deploy("a v replicas:3 compose", scaled);
    assert_eq!(
        Vec::from_iter(outcome.plan.services[0].allowed_nodes.iter().map(|it| node_name(it))),
        ["n2"]
    );
    assert!(outcome.notes.is_empty(), "the placement is not new: {:?}", outcome.notes);
}

#[test]
fn a_skipped_service_claims_its_binds_only_for_its_group() {
    let claims = deploy("a v, b v ./b:/b skipped, c ./c skipped", "").plan.claims;
    let claims: Vec<_> =
        claims.iter().map(|it| (it.path.as_str(), node_name(&it.node_id))).collect();
    assert_eq!(claims, [("/p/b", "here")]);
}

#[test]
fn a_skipped_service_refuses_a_deploy_only_for_data_that_the_deploy_creates() {
    let facts = "runs n2 b old:/b, claim old n2 b, copy old n2, content old n2";
    for (file, is_refused) in [
        ("a v, b typo:/b", true),
        ("a v, b typo:/b skipped", false),
        ("a v, b v typo:/b skipped", false),
        ("a typo, b typo:/b skipped", true),
    ] {
        let services = deploy(file, facts).plan.services;
        let errors =
            String::from_iter(services.iter().flat_map(|it| &it.errors).map(|it| it.to_string()));
        assert_eq!(errors.contains("would start empty"), is_refused, "{file}: {errors}");
    }
}

#[test]
fn written_data_is_what_a_new_image_could_migrate() {
    for (file, expected) in [
        ("a v:/v any:/any nfs:/nfs ./data:/data", "any nfs v /p/data"),
        ("a v:ro ./data:/data:ro ./Caddyfile:/c /var/run/docker.sock:/s", ""),
        ("a own:/d replicas:2", "a_d_1 a_d_2"),
        ("a ./wiki.js:/data ./unknown.conf:/c", "/p/wiki.js /p/unknown.conf"),
    ] {
        let facts = "file /p/Caddyfile here, content /p/wiki.js here";
        let written = deploy(file, facts).plan.services.remove(0).written_data;
        assert_eq!(written.unwrap().join(" "), expected, "{file}");
    }
}

#[test]
fn a_service_with_data_in_an_image_volume_does_not_become_a_job() {
    for (status, message) in [("content", "E mount 'a_data_1:/data'"), ("empty", "")] {
        let facts = format!("runs n2 a, image a_data_1 n2 a, {status} a_data_1 n2");
        deploy("a job compose", &facts).assert_message(message, status);
    }
    let removed = "image a_data_1 n2 a, content a_data_1 n2";
    deploy("a job compose", removed).assert_message("E mount 'a_data_1:/data'", removed);
    let name = format!("a_d_{:025}", 2);
    let of_stack = &format!("copy {name} n2, content {name} n2");
    deploy("a a_d_1:/d job compose", of_stack)
        .assert_message(&format!("E mount '{name}:/d'"), of_stack);
}

#[test]
fn compose_starts_new_services_where_the_user_expects_them() {
    // The node that each service prefers. Only n3 has the device.
    for (file, facts, expected) in [
        ("a /s, b host, c gateway, d /etc/localtime:ro, e", "", "here here here here here"),
        ("a /s", "empty /s here, empty /s n2", "here"),
        ("a /s, b v", "empty /s n2", "n2 n2"),
        ("a ./x", "empty /p/x n2", "here"),
        ("a /s, b v", "content /s n3", "- n3"),
        ("a v, b image:/d, c ./x", "", "here here here"),
        ("a v, b w only:n2", "", "n2 n2"),
        ("a v, b w, c host", "claim w n3 b", "n3 - here"),
        ("a v, b ./x stick", "", "n3 n3"),
        ("a host only:n2, b host replicas:2, c /s shared", "", "n2 - n2"),
        ("a ./x", "drained here", "n2"),
        ("a host, b v", "runs n2 a host, runs n3 b v", "- -"),
        // The node that another manager has chosen may not have reported the image's volume yet.
        ("a image:/d", "runs n2 a prefers:n2", "n2"),
        // Single replicas without data follow, if they are new and fit.
        ("a v, b, c replicas:2, d stick", "claim v n2 a", "- n2 - -"),
        ("a, b", "", "- -"),
        ("a v, b", "runs n2 a v, claim v n2 a, runs n3 b", "- -"),
    ] {
        let outcome = deploy(&format!("{} compose", file.replace(", ", " compose, ")), facts);
        let ids = outcome.plan.services.iter().map(|it| &it.data.preferred_node);
        let nodes = Vec::from_iter(ids.map(|id| if id.is_empty() { "-" } else { node_name(id) }));
        assert_eq!(nodes.join(" "), expected, "{file} with {facts}");
        outcome.assert_message("", file);
    }
    assert_eq!(deploy("a host compose, b host", "").notes, ["Service a starts on here"]);
    deploy("a /s stick", "content /s n2").assert_message("W (device not available)", "device");
    deploy("a only:n9", "").assert_message("W constraints (node.hostname==n9), so", "no node");
}

#[test]
fn configuration_follows_a_service_that_runs_elsewhere() {
    // The content here, on n2 and in the baseline. It is also the time of the change, and the task
    // started at 0.
    for (mount, versions, is_copied, message) in [
        ("./a.conf", [2, 1, 1], true, ""),
        ("./a.conf", [1, 2, 2], true, ""),
        ("./etc:ro", [2, 1, 1], true, ""),
        ("./a.conf", [0, 0, 0], false, ""),
        ("./a.conf", [1, 1, 1], true, ""),
        ("./a.conf", [0, 2, 0], false, "W changed on n2"),
        ("./a.conf", [3, 2, 1], false, "E changed on both here and n2"),
        ("./etc", [2, 1, 1], false, "W services can write to it"),
        ("./a.db", [2, 1, 1], false, "W services can write to it"),
    ] {
        let path = mount.trim_end_matches(":ro").replace("./", "/p/");
        let [here, there, baseline] = versions;
        let facts = format!(
            "runs n2 a {mount} listed:{path}, used {path} n2 a, version {path} here {here}, version {path} n2 {there}, baseline {path} {baseline}"
        );
        let outcome = deploy(&format!("a {mount}"), &facts);
        assert_eq!(outcome.plan.copies.len(), usize::from(is_copied), "{facts}");
        outcome.assert_message(message, &facts);
    }
    let facts = "runs n2 a v, claim v n2 a, version /p/new here 1";
    let plan = deploy("a v ./new:/new:ro", facts).plan;
    assert_eq!([&plan.copies[0], &plan.claims[0]].map(|it| node_name(&it.node_id)), ["n2"; 2]);
    deploy("a v ./new:/new", facts).assert_message("E 'skep volume move v here'", facts);
}

#[test]
fn files_in_the_folder_are_used_or_reported() {
    let away = "runs n2 a ./x listed:/p/x compose, used /p/x n2 a, content /p/x n2";
    for (file, facts, copies, message) in [
        ("a ./x compose", &*format!("{away}, content /p/x here"), 0, "E 'skep compose move'"),
        ("a ./x compose", away, 0, ""),
        ("a ./x compose", "used /p/x n2 a, content /p/x n2", 0, "W keeps its data on n2"),
        ("a ./x compose only:n2", "content /p/x here", 1, ""),
        ("a ./x.ini:ro compose only:n2", "content /p/x.ini here", 1, ""),
        ("a ./x compose only:n2", "content /p/x here, empty /p/x n2", 0, "W have no effect"),
        ("a ./x compose only:n2", "used /p/x here a, content /p/x here", 0, "E 'skep volume move"),
    ] {
        let (outcome, case) = (deploy(file, facts), format!("{file} with {facts}"));
        assert_eq!(outcome.plan.copies.len(), copies, "{case}");
        let first = outcome.messages.into_iter().take(1).collect();
        Outcome { messages: first, ..Outcome::default() }.assert_message(message, &case);
    }
}

#[test]
fn an_update_gets_the_findings_of_a_deploy_as_warnings() {
    let facts = "update, runs n2 a v, claim v n2 a, content v n2";
    for (spec, message) in [
        ("a w", "W /mnt would start empty"),
        ("a", "W 'skep service rollback a'"),
        ("a v only:n3", "W 'skep volume move v n3'"),
        ("a v replicas:2", "W several replicas do not stay"),
        ("a v w:/w", ""),
    ] {
        deploy(spec, facts).assert_message(message, spec);
    }
}
