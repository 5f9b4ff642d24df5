# shellcheck shell=bash disable=SC2154 # scenario.sh and its libraries set variables.
# A full card must not attract tasks, and must not disable the commands of its manager.

runs_only_elsewhere() { [[ $(placement app) = @(1/0/0|0/1/0) ]] && port_serves 1 8081; }

# The card of pi3 fills. pi3 has the fewest tasks, and its service is updated.
for n in 1 2; do create_service_on $n "other$n" --replicas 2 web:local; done
create_service_on 3 app -p 8081:8000 web:local
card_fill 3
start=$(now_ms)
on 1 service update -q -d --force app >/dev/null
if poll runs_only_elsewhere; then elapsed=$(($(now_ms) - start)); else elapsed=never; fi
expect_at_most "ms until the updated task serves elsewhere" "$elapsed" 10000

# The card of a manager fills: a follower's, or that of the only manager.
full=${managers[-1]}
card_fill "$full"
# These changes use up the space that the Raft log has allocated. A sole manager may refuse them.
for n in {1..8}; do
  head -c 400000 /dev/zero | on 1 config create "large$n" - >/dev/null || {
    [ "$full" = 1 ] || die "the leader refused a change although a quorum has space"
    break
  }
done

lines=$(wc -l <"$swarm_dir/$full/log")
sleep 10
expect_at_most "log lines of the full manager in 10 s" $(($(wc -l <"$swarm_dir/$full/log") - lines)) 3
record_baseline
{
  try_command "$full" service ls
  try_command "$full" node ls
  try_command "$full" service ps other2
  try_command "$full" service rm other2
  try_command "$full" system prune --force
} >"$swarm_dir/commands"
expect_no_failed_command "on the full manager"
removed_tasks_stopped() { [ "$(stopped_tasks)" -ge 2 ]; }
expect_eventually "the tasks of the removed service stop" removed_tasks_stopped

card_free "$full"
accepts_change() { echo value | on "$full" config create "after$SRANDOM" -; }
expect_eventually "changes work once there is space" accepts_change
