//! Engine API types for `exec`.

use super::engine;

engine! {
    /// The request to create an exec instance.
    ExecCreate {
        omit {
            user: String,
            privileged: bool,
            tty: bool,
            /// Rows, then columns.
            console_size: Vec<u16>,
            attach_stdin: bool,
            attach_stderr: bool,
            attach_stdout: bool,
            detach_keys: String,
            env: Vec<String>,
            working_dir: String,
        }
        always { cmd: Vec<String> }
    }

    /// The response to [`ExecCreate`].
    ExecCreated {
        always { id: String }
    }

    /// The request to start an exec instance.
    ExecStart {
        always { detach: bool, tty: bool }
        omit { console_size: Vec<u16> }
    }

    /// The state of an exec instance.
    ExecInspect {
        always {
            id: String = "ID",
            running: bool,
            exit_code: Option<i32>,
            process_config: ExecProcess,
            open_stdin: bool,
            open_stderr: bool,
            open_stdout: bool,
            can_remove: bool,
            container_id: String = "ContainerID",
            detach_keys: String,
            pid: i64,
        }
    }

    /// The process of an exec instance.
    ExecProcess {
        always {
            tty: bool = "tty",
            entrypoint: String = "entrypoint",
            arguments: Vec<String> = "arguments",
            privileged: bool = "privileged",
        }
        omit { user: String = "user" }
    }
}
