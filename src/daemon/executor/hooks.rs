//! Runs the `post_start` or `pre_stop` hooks of a task for a rollout.

use std::sync::Arc;

use skep_base::escape;
use skep_base::id::TaskId;
use skep_host::runtime::Runtime;
use skep_model::deployment::Hook;
use skep_model::problem::Problem;
use skep_model::protocol::peer::{ExecMessage, ExecRequest};
use smol::future::zip;

use super::execs;

/// How much of the end of a failed hook's output is reported.
const OUTPUT_BYTES_MAX: usize = 512;

/// Runs the hooks in order, until one fails.
pub(super) async fn run(
    runtime: Arc<Runtime>,
    task: TaskId,
    hooks: Vec<Hook>,
) -> Result<(), Problem> {
    for Hook { cmd, env, user, working_dir, privileged } in hooks {
        let (client, server) = execs::channel(ExecRequest {
            task,
            argv: cmd,
            env,
            user,
            workdir: working_dir,
            privileged,
            tty: false,
            window: None,
            stdin: false,
            detached: false,
        });
        zip(execs::run_process(Arc::clone(&runtime), server), wait_for_exit(&client)).await.1?;
    }
    Ok(())
}

async fn wait_for_exit(client: &execs::ExecClient) -> Result<(), Problem> {
    let mut output = Vec::new();
    while let Ok(message) = client.output.recv().await {
        match message {
            ExecMessage::Data(bytes) | ExecMessage::Stderr(bytes) => {
                output.extend(bytes);
                output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
            }
            ExecMessage::Exited(0) => return Ok(()),
            ExecMessage::Exited(status) => {
                let output = String::from_utf8_lossy(&output);
                let output = escape::single_line(output.trim());
                let separator = if output.is_empty() { "" } else { ": " };
                return Err(format!("it has exited with status {status}{separator}{output}").into());
            }
            ExecMessage::Failed(failure) => return Err(failure.to_string().into()),
            _ => {}
        }
    }
    Err("its result is unknown".into())
}
