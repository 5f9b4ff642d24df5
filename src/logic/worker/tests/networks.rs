//! Tests of the worker's handling of task networks.

use skep_base::id::NodeId;
use skep_base::time::Wall;
use skep_model::node::NodeDescription;
use skep_model::task::{Address, Task};

use crate::fixture;
use crate::worker::*;

#[test]
fn removed_network_is_kept_while_a_local_task_uses_it() {
    let (node, description) = (NodeId::new(1), NodeDescription::default());
    let (recovered, fence) = (Vec::new(), Fence::default());
    let (single_manager, previous_mesh, sealed) = (false, None, Contents::new());
    let config = Config {
        node,
        description,
        seed: [0; 32],
        recovered,
        fence,
        single_manager,
        previous_mesh,
        local_stops: <_>::default(),
        sealed,
        claims: Default::default(),
    };
    let now = Now { mono: Time(1), wall: Wall(1) };
    let mut worker = Worker::new(config, now);
    let mut assign = |networks: &[u128], tasks: Vec<Task>| {
        let networks = networks.iter().map(|id| fixture::network(*id, "net", 24));
        worker.step(
            now,
            Input::Assignments(Assignments {
                fence,
                complete: true,
                tasks: tasks.into_iter().map(Arc::new).collect(),
                removed: Vec::new(),
                networks: networks.map(Arc::new).collect(),
                delivery: Default::default(),
                claims: None,
            }),
            &mut Vec::new(),
        );
        worker.networks.keys().map(|id| id.0.0).collect::<Vec<_>>()
    };
    let mut task = fixture::task(1, 2);
    let address = Address { network: NetworkId::new(3), address: [10, 0, 0, 3].into() };
    // A task that should not run has nothing on the host, so it is removed immediately.
    (task.desired, task.addresses) = (TaskState::Shutdown, vec![address]);
    assert_eq!(assign(&[3, 4], vec![task]), [3, 4]);
    assert_eq!(assign(&[5], Vec::new()), [3, 5], "the task is not gone yet");
    assert_eq!(assign(&[5], Vec::new()), [5]);
}
