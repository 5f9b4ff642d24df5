# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# A board's frames are dropped for 2 to 30 s. It runs an application that takes 20 s to listen, which
# must serve within 2 s of the link's return, from its original task. pi1 leads at the start.
# After a row in which a task has moved, the later rows of that board say little.

# usage: check_drop_out NODE SECONDS
check_drop_out() {
  local port=808$1 name="pi$1 away for $2 s" returned
  record_baseline
  drop_out "$1" "$2"
  returned=$(now_ms)
  sleep 5
  WAIT_SECONDS=150 wait_for "the replacement or the original to stop" has_settled
  wait_for "both applications" applications_serve
  expect_at_most "$name: ms until it serves" "$(recovery_ms "$port" "$returned")" 2000
  expect_equal "$name: original tasks stopped" "$(stopped_tasks)" 0
}

applications_serve() { requests_succeed 8081 && requests_succeed 8082; }

for n in 1 2; do create_service_on $n "slow$n" -p "808$n:8000" -e START_SECONDS=20 web:local; done
for n in 1 2; do start_requests "808$n" 1 2 3; done

# The leader is more patient with a board that has dropped out before, so the critical 4 s come first.
for seconds in $(duration '4 2 12 30' 4); do check_drop_out 2 "$seconds"; done
for seconds in $(duration '4 30' 4); do check_drop_out 1 "$seconds"; done
