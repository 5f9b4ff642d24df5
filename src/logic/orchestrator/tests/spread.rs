//! Tests that an update leaves the replicas as evenly spread as it found them.

use std::collections::BTreeMap;

use skep_model::task::TaskState;

use super::Harness;

#[test]
fn every_update_keeps_the_spread() {
    for order in ["", "order=start-first"] {
        for options in ["", "parallelism=2", "parallelism=0", "max=3"] {
            for replicas in [2, 3, 6] {
                check(replicas, &format!("replicas={replicas} {order} {options}"));
            }
        }
    }
}

fn check(replicas: usize, options: &str) {
    let mut harness = Harness::new();
    harness.run(if replicas == 2 { "nodes a b" } else { "nodes a b c" });
    harness.run(&format!("service {options}"));
    harness.run("run");
    for update in 0..4 {
        let image = format!("v{update}");
        harness.run(&format!("service image={image}"));
        for _ in 0..=2 * replicas {
            for command in ["stop", "prepare", "run"] {
                harness.run(command);
            }
        }
        for command in ["stop", "run", "advance 60"] {
            harness.run(command);
        }
        let mut counts = BTreeMap::new();
        for task in harness.store.tasks().filter(|it| it.status.state == TaskState::Running) {
            assert_eq!(task.spec.container.image, image, "{options}: {}", harness.output);
            *counts.entry(task.node).or_insert(0) += 1;
        }
        let each = replicas.div_ceil(3);
        assert!(counts.values().all(|it| *it == each), "{options}: {}", harness.output);
    }
}
