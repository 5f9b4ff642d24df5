//! Tests the supervisor's handling of stalls and of an unexpected chitchat exit.

use async_io::Async;
use skep_os::clock::Clock;

use super::*;
use crate::gossip::{Config, Key, Keys};

fn shared(dir: &std::path::Path) -> (Arc<SharedState>, Receiver<()>) {
    let config = Config {
        node: "a".into(),
        cluster: "swarm".into(),
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: ([127, 0, 0, 1], 7946).into(),
        seeds: Vec::new(),
        state_dir: dir.to_owned(),
        clock: Clock::new(),
    };
    let keys = Keys { primary: Key { number: 1, secret: [1; 32] }, secondary: None };
    let (shared, wakeups, _) = SharedState::new(config, keys);
    (Arc::new(shared), wakeups)
}

#[test]
fn exit_is_reported_and_restart_uses_a_new_generation() {
    let dir = std::env::temp_dir().join(format!("skep-gossip-run-{}", std::process::id()));
    let (shared, wakeups) = shared(&dir);
    let socket = Arc::new(Socket::new(Async::<UdpSocket>::bind(([127, 0, 0, 1], 0)).unwrap()));
    let start = |generation| ChitchatRun::start(&shared, &socket, Salt([1; 12]), generation);
    Runtime::new().block_on(async {
        let running = start(3).await.unwrap();
        running.handle.abort();
        let RunExit::Failed(reason) = running.run_until_exit(&wakeups).await else { panic!() };
        assert_eq!(reason, "Chitchat server panicked");

        let running = start(4).await.unwrap();
        shared
            .change_values(|values| {
                values.insert("k".into(), "v".into());
                Ok::<_, ()>(true)
            })
            .unwrap();
        running.set_values().await;
        let chitchat = running.handle.chitchat();
        let state = chitchat.lock().await.self_node_state().clone();
        assert_eq!(state.chitchat_id().generation_id, 4);
        assert_eq!(state.get("k"), Some("v"));
        shared.stop();
        assert!(matches!(running.run_until_exit(&wakeups).await, RunExit::Stopped));
    });
    // The loop increments the generation on each start, and runs until stopped.
    Runtime::new().block_on(run(Arc::clone(&shared), socket, wakeups, Salt([2; 12])));
    assert_eq!(generation::next_generation(&dir, 0), 2);
    std::fs::remove_dir_all(&dir).unwrap();
}

fn member(node: &str, alive: bool, generation: u64) -> Member {
    let (address, values) = (([10, 0, 0, 1], 1).into(), BTreeMap::new());
    Member { node: node.into(), address, alive, last_seen: None, values, generation }
}

#[test]
fn peers_stay_alive_until_a_new_run_has_sampled_their_heartbeats() {
    let before = [member("a", true, 1), member("b", true, 1), member("c", true, 1)];
    let now = [member("b", false, 1), member("c", true, 2), member("d", false, 1)];
    let mut now: BTreeMap<_, _> = now.into_iter().map(|it| (it.node.clone(), it)).collect();
    keep_state_after_start(&mut now, before.iter());
    let states: Vec<_> = now.values().map(|it| (it.alive, it.generation)).collect();
    assert_eq!(states, [(true, 1), (true, 1), (true, 2), (false, 1)]);
}

#[test]
fn peers_stay_alive_after_a_local_stall() {
    let (shared, _wakeups) = shared(std::path::Path::new("unused"));
    let at = Time;
    shared.record_iteration_at(at(0));
    shared.record_iteration_at(at(1_000_000));
    assert_eq!(shared.since_stall(at(1_000_000)), None);
    shared.record_iteration_at(at(4_000_000));
    shared.record_iteration_at(at(4_500_000));
    assert_eq!(shared.since_stall(at(5_000_000)), Some(Span::from_secs(1)));

    let before = [member("a", true, 1), member("b", false, 1), member("c", true, 1)];
    let now = [member("a", false, 1), member("b", false, 1), member("c", false, 2)];
    let mut now: BTreeMap<_, _> = now.into_iter().map(|it| (it.node.clone(), it)).collect();
    keep_alive_after_stall(&mut now, &before);
    let alive: Vec<_> = now.values().filter(|member| member.alive).map(|it| &*it.node).collect();
    assert_eq!(alive, ["a"]);
}
