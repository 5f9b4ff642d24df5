//! Tests `exec` in a real container. Status 128 + N means that signal N killed the process.
//! `web` is an unprivileged user of the test image.

use skep_model::protocol::peer::ExecRequest;

use super::{RuntimeFixture, TIMEOUT, strings, task};

#[test]
fn exec_reports_exit_codes_and_signals() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let reopens_stdout = "su web -c 'echo hi >/dev/stdout && exit 5'";
    for (script, status) in
        [("exit 7", 7), ("kill -9 $$", 137), ("kill -40 $$", 168), (reopens_stdout, 5)]
    {
        let request = ExecRequest {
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
        let process = fixture.runtime().exec(&request).unwrap();
        let actual =
            smol::block_on(smol::future::or(async { Some(process.exit.status().await) }, async {
                smol::Timer::after(TIMEOUT).await;
                None
            }));
        assert_eq!(actual, Some(status), "{script}");
    }
}
