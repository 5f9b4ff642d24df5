# shellcheck shell=bash disable=SC2016
# Restart policies. The services that restart twice give the others time to restart wrongly.
mkdir runs
runs() { echo "$(wc -l <"runs/$1") $(compose ps -a --format '{{.State}}' "$1")"; }
# The status depends on whether a program has exited before `up` returns.
status compose up -d
eventually always '3 running' runs always
eventually unless_stopped '3 running' runs unless
eventually on_failure '3 running' runs failure
eventually attempt_limit '2 exited' runs limited
eventually no_policy '1 exited' runs default
eventually no_policy_with_deploy '1 exited' runs deploy
check never '1 exited' runs never
check success_is_final '1 exited' runs success
check exit_code 3 compose ps -a --format '{{.ExitCode}}' never
check up_starts_exited 0 status compose up -d limited
eventually after_up '3 running' runs limited
step compose start success
eventually after_start '2 exited' runs success
