# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# Patience with short outages must not slow down a real failover. A board loses power three times, and
# with three managers the leader does too. The medians must be within the budgets of 3 s and 1 s.

runs_on_survivors() { [ $(($(placement "$1" | cut -d/ -f"$survivors" | tr / +))) = 3 ]; }

# The rest of board_off needs CPU time, so only the link goes down during a measurement.
reboot_board() {
  board_off "$1"
  board_on "$1"
  swarm_ready 3
}

times=()
for round in $(seq "$(duration 3 1)"); do
  victim=$((2 + round % 2)) survivors=1,$((3 - round % 2))
  create_service "web$round" --replicas 3 web:local
  [ "$(placement "web$round")" = 1/1/1 ] || die "web$round starts as $(placement "web$round")"
  start=$(now_ms)
  machine_cut $victim
  POLL_SECONDS=0.05 WAIT_SECONDS=150 wait_for "the replacement" runs_on_survivors "web$round"
  times+=($(($(now_ms) - start)))
  on 1 service rm "web$round" >/dev/null
  reboot_board $victim
done
say "node lost until its replica runs elsewhere, ms: ${times[*]}"
expect_at_most "node lost until its replica runs elsewhere, ms" "$(median "${times[@]}")" 3000
expect_equal "Down verdicts" "$(down_verdicts)" ${#times[@]}

[ "$topology" = three-managers ] || return 0
times=()
for round in $(seq "$(duration 3 1)"); do
  sleep 5
  victim=$(leader)
  start=$(now_ms)
  machine_cut "$victim"
  on $((victim % 3 + 1)) config create "config$round" - <<<value >/dev/null
  times+=($(($(now_ms) - start)))
  reboot_board "$victim"
done
say "leader lost until the next write, ms: ${times[*]}"
expect_at_most "leader lost until the next write, ms" "$(median "${times[@]}")" 1000
