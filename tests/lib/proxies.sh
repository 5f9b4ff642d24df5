# Measures proxies in turn and prints their medians side by side. Sourced by tests/bench/proxy.sh and
# mesh.sh, which set: work (directory), c (the client's namespace), at (address of each proxy), pid_NAME (its
# processes, none for no proxy), IDLE, ROUNDS, SECONDS_EACH, PROXIES, CASES. `skep` is compared with the best of each
# group of proxies in `rivals`: a word for each group, its names joined by commas.
# shellcheck shell=bash disable=SC2034,SC2154,SC2086

# For many connections, and as boards have it. BBR, which hosts of virtual machines like to set, paces by the time
# of a round trip: between namespaces that is a few µs, and each wrong guess is a pause of 50 ms, with any proxy and
# with none.
usual_tcp() { # namespaces
  local ns
  for ns in "$@"; do
    ip netns exec "$ns" sysctl -qw net.ipv4.ip_local_port_range="1024 65000" net.ipv4.ip_forward=1
    ip netns exec "$ns" sysctl -qw net.ipv4.tcp_congestion_control=cubic 2>/dev/null ||
      ip netns exec "$ns" sysctl -qw net.ipv4.tcp_congestion_control=reno
  done
}

cpu_ns() { # of processes with one thread each that works: the sum over their threads
  local sum=0 one rest pid file
  for pid in "$@"; do
    for file in /proc/"$pid"/task/*/schedstat; do read -r one rest <"$file"; sum=$((sum + one)); done
  done
  echo $sum
}

private_kib() { # of processes
  local pid; for pid in "$@"; do cat "/proc/$pid/smaps_rollup"; done | awk '/^Private_/ { sum += $2 } END { print sum }'
}

# What each of IDLE connections costs that has had one answer. Before any load: what a proxy has once used it
# keeps for the next connections.
idle_memory() {
  local proxy before
  [ "$IDLE" != 0 ] || return 0
  for proxy in $PROXIES; do
    local -n pid_of=pid_$proxy
    [ -n "$pid_of" ] || continue
    before=$(private_kib $pid_of)
    coproc idle { ip netns exec $c python3 -c '
import socket, sys
host, port = sys.argv[1].split(":")
held = []
for _ in range(int(sys.argv[2])):
    held.append(socket.create_connection((host, int(port))))
    held[-1].sendall(b"GET /1k HTTP/1.1\r\nHost: x\r\n\r\n")
    while len(held[-1].recv(65536)) < 1: pass
print("open", flush=True)
sys.stdin.read()' "${at[$proxy]}" "$IDLE"; }
    read -ru "${idle[0]}" _
    echo "$proxy: $((($(private_kib $pid_of) - before) * 1024 / IDLE)) bytes for each of $IDLE idle connections, all nodes"
    eval "exec ${idle[1]}>&-"
    wait "$idle_PID" 2>/dev/null || true
  done
}

one_run() { # case, proxy → "requests/s p99_ms cpu_us errors"
  local how body conns pid before after=0
  IFS=/ read -r how body conns <<<"$1"
  local args=(-t1 -c"$conns" -d"$SECONDS_EACH" --latency --timeout 20)
  [ "$how" = keep ] || args+=(-H 'Connection: close')
  local -n pid_of=pid_$2; pid=$pid_of
  before=0; [ -z "$pid" ] || before=$(cpu_ns $pid)
  if [ "$how" = ab ]; then
    ip netns exec $c ab -q -s 20 -c "$conns" -t "$SECONDS_EACH" -n 1000000 "http://${at[$2]}/$body" >"$work/wrk.out"
  else
    ip netns exec $c wrk "${args[@]}" "http://${at[$2]}/$body" >"$work/wrk.out"
  fi
  [ -z "$pid" ] || after=$(cpu_ns $pid)
  awk -v ns=$((after - before)) '
    function ms(t) { return t ~ /us$/ ? t / 1000 : t ~ /ms$/ ? t + 0 : t ~ /m$/ ? t * 60000 : t * 1000 }
    $1 == "99%" { p99 = ms($2) }
    $2 == "requests" && $3 == "in" { count = $1 }
    $1 == "Requests/sec:" { rate = $2 }
    $1 == "Socket" { for (i = 4; i <= NF; i += 2) errors += $i }
    $1 == "Non-2xx" { errors += $NF }
    # What ab tells: always a connection for each request.
    /^Complete requests:/ { count = $3 }
    /^Failed requests:/ { errors += $3 }
    /^Requests per second:/ { rate = $4 }
    /^ *99% +[0-9]+$/ { p99 = $2 }
    END { printf "%.0f %.2f %.1f %d\n", rate, p99, (count ? ns / count / 1000 : 0), errors }' "$work/wrk.out"
}

# Half of what lies between the best and the worst run, in percent of the median.
spread() { sort -n | awk '{ v[NR] = $1 } END { m = v[int((NR + 1) / 2)]; printf "%.0f", m ? 50 * (v[NR] - v[1]) / m : 0 }'; }

# Prints skep's result divided by that of another proxy, for each round.
round_ratios() { # case, proxy, field of the results
  awk -v c="$1" -v name="$2" -v field="$3" '
    $1 == c && $2 == "skep" { ours[++n] = $field }
    $1 == c && $2 == name { theirs[++m] = $field }
    END { for (i = 1; i <= m; i++) if (theirs[i] > 0) print ours[i] / theirs[i] }' "$work/results"
}

# of NAME,NAME…: how skep compares with the best of these in requests, p99 and, where they take any, CPU of a request:
# the median of the rounds' ratios, because the machine is not as fast in each round.
against() { # case, names
  local name field
  for field in 3 4 5; do
    for name in ${2//,/ }; do
      median $(round_ratios "$1" "$name" $field)
    done | sort -n | if [ $field = 3 ]; then head -n 1; else tail -n 1; fi
  done | awk '$1 != "" { text = text (text ? " · " : "") sprintf("%.2f", $1) } END { printf " | %-20s", text }'
}

compare_proxies() {
  local results=$work/results round case proxy lines errors text group
  for round in $(seq "$ROUNDS"); do
    for case in $CASES; do
      # In another order each time: a run inherits the closed connections of the one before.
      for proxy in $(shuf -e $PROXIES); do
        echo "$case $proxy $(one_run "$case" "$proxy")" >>"$results"
      done
    done
    echo "round $round of $ROUNDS done" >&2
  done

  printf '%-12s' case; for proxy in $PROXIES; do printf ' | %-28s' "$proxy"; done
  for group in $rivals; do printf ' | %-20s' "skep / ${group//,/, }"; done; echo
  for case in $CASES; do
    printf '%-12s' "$case"
    for proxy in $PROXIES; do
      lines=$(awk -v c="$case" -v p="$proxy" '$1 == c && $2 == p' "$results")
      errors=$(cut -d' ' -f6 <<<"$lines" | sort -n | tail -1)
      text="$(median $(cut -d' ' -f3 <<<"$lines")) ±$(cut -d' ' -f3 <<<"$lines" | spread)%"
      text+=" · $(median $(cut -d' ' -f4 <<<"$lines")) · $(median $(cut -d' ' -f5 <<<"$lines"))"
      [ "$errors" = 0 ] || text+=" (${errors} err)"
      printf ' | %-31s' "$text"
    done
    for group in $rivals; do against "$case" "$group"; done
    echo
  done
}

# Checks that skep serves at least as many requests per second as each of these proxies that has run.
# Call it after compare_proxies. Needs tests/lib/budgets.sh.
check_request_rates() { # proxies
  local case proxy ratios
  [[ " $PROXIES " == *' skep '* ]] || return 0
  for case in $CASES; do
    for proxy in "$@"; do
      [[ " $PROXIES " == *" $proxy "* ]] || continue
      mapfile -t ratios < <(round_ratios "$case" "$proxy" 3)
      NOISE=spread at_least "$case, requests/s of skep / $proxy" 1 "${ratios[@]}"
    done
  done
}
