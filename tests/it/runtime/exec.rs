//! Processes that a user runs in a real container.

use skep::model::peer::AskedExec;

use super::{LIMIT, World, strings, task};

#[test]
fn exec_reports_exit_codes_and_signals() {
    let world = World::new();
    world.launch(task(1), &world.shell("sleep 1000")).unwrap();
    let reopens_stdout = "su web -c 'echo hi >/dev/stdout && exit 5'";
    for (script, status) in
        [("exit 7", 7), ("kill -9 $$", 137), ("kill -40 $$", 168), (reopens_stdout, 5)]
    {
        let asked = AskedExec {
            task: task(1),
            argv: strings(&["sh", "-c", script]),
            env: Vec::new(),
            user: String::new(),
            workdir: String::new(),
            privileged: false,
            tty: false,
            window: None,
            stdin: false,
            detached: false,
        };
        let process = world.runtime().exec(&asked).unwrap();
        let told =
            smol::block_on(smol::future::or(async { Some(process.end.status().await) }, async {
                smol::Timer::after(LIMIT).await;
                None
            }));
        assert_eq!(told, Some(status), "{script}");
    }
}
