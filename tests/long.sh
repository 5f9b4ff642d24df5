#!/usr/bin/env bash
# Runs the checks that are too slow for `tests/run.sh --all`, one stage at a time, and continues after a failure.
#   usage: sudo tests/long.sh [--resume] STAGE…|all
# --resume leaves out the stages that passed last time. Without arguments, the script lists the stages.
# Logs and results go to target/long/.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
cd "$top"
. tests/lib/tools.sh
. tests/lib/stages.sh

# Each stage with its usual minutes on two cores, without the first build of skep.
stages=(sim:60 properties:10 fuzz:25 sabotage:15 variants:8 sweeps:25 kills:15 faults:25 linearizability:8 timing:90
  mesh:5 postgres:25 standby:25 hint:10 boards:40 site:30 revisions:20 rollouts:7 shipping:25 walk_home:90 walk_cloud:150
  walk_site:210 stack:3 compose:18 builders:6 clients:10 dashboard:3 ssh:2 guides:17 hosts:4 vpn:3 upgrade:25 systemd:1
  bench:280 soak:25 install:15 release:70 again:25 hybrid:5 deny:5 advisories:1 clone:30 vm:75 booted:30
  booted_site:35 arm:60)
benchmarks=(reboot create deploy restart_loop footprint retention observe proxy mesh services chapter election
  proposals schedule swarm scale floating_ip update probe transfer standby standby_card standby_age
  standby_promotion project pull stack_config docker_swarm cloud connections metered)
stage_results=target/long/stages.txt

# Runs SEEDS seeds of each scenario, from SEED_START. The default takes 120 CPU minutes.
stage_sim() { SEEDS=${SEEDS:-1000} cargo test --profile sim --quiet --test sim; }

# Runs `cargo test`, after installing the programs that the tests run.
cargo_test() {
  need_test_tools
  cargo test "$@"
}

# The unit tests, with a new seed and more cases for the property tests.
stage_properties() {
  export PROPTEST_RNG_SEED=${SEED:-$((RANDOM * 32768 + RANDOM))} PROPTEST_CASES=${CASES:-5000}
  echo "SEED=$PROPTEST_RNG_SEED"
  cargo_test --config .config/gate.toml --quiet --lib -- --include-ignored
}

# Coverage-guided fuzzing of skep's own parsers, FUZZ_SECONDS (default 60) for each.
stage_fuzz() { tests/long/fuzz/run.sh; }

# Plants known bugs one at a time, and checks that the simulation finds each.
stage_sabotage() { tests/long/sabotage/run.sh; }

# The integration tests in tests/it/long.txt, which the gate leaves out.
stage_variants() { tests/run.sh variants; }

# Every case of the sweeps, of which the gate runs a sample.
stage_sweeps() { SOAK=1 SEEDS=40 PROPTEST_CASES=256 tests/run.sh simulation core units privileged integration serial variants; }

# The kill loops of the integration tests, ROUNDS times with other seeds.
stage_kills() {
  local round
  for round in $(seq "${ROUNDS:-5}"); do
    echo "round $round"
    SOAK=1 SEED=$((RANDOM * 32768 + RANDOM)) cargo_test --quiet --test it -- --nocapture daemon::crash_recovery:: images::crash::
  done
}

# Injects faults into three managers, ROUNDS times with other seeds, and joins twenty nodes at once.
stage_faults() {
  local round
  for round in $(seq "${ROUNDS:-5}"); do
    echo "round $round"
    SOAK=1 SEED=$((RANDOM * 32768 + RANDOM)) FAULT_ROUNDS=${FAULT_ROUNDS:-40} STOP_SECONDS=30 STORM=20 \
      cargo_test --quiet --test it -- --nocapture cluster::faults:: cluster::transient_faults::
  done
}

# Porcupine checks the reads and version-checked writes on three managers, under ROUNDS (default 2) times
# twelve partitions, pauses, kills and power cuts. It must also reject a planted stale read.
stage_linearizability() { tests/long/linearizability/run.sh; }

# The integration tests, one at a time and with their time budgets enforced. Needs an idle machine.
stage_timing() { TIME_BUDGETS=1 cargo_test --config .config/gate.toml --test it -- --test-threads 1; }

# Checks ROUNDS times that ports and names on three nodes converge within two seconds of a change.
stage_mesh() {
  local round
  for round in $(seq "${ROUNDS:-5}"); do
    echo "round $round"
    TIME_BUDGETS=1 cargo_test --quiet --test it -- --nocapture --test-threads 1 networking::mesh:: networking::discovery::
  done
}

# PostgreSQL loses no acknowledged row in renames, restores and disk accidents, and in ROUNDS
# (default 100) random faults, updates and moves.
stage_postgres() {
  tests/long/postgres/accidents.sh
  tests/long/postgres/dump.sh
  tests/long/postgres/faults.sh
  tests/long/postgres/update.sh
}

# PostgreSQL and SQLite stay intact and keep every copied row in COUNT (default 100) failovers.
stage_standby() { tests/long/standby/run.sh; }

# Compares twice HINT_ROUNDS (default 600) rounds with the write hint byte for byte, under random writes and
# lost events, on a disk and on a partition. Then compares 100 more in a VM, on Debian's kernel.
stage_hint() {
  local binary
  need_packages mkfs.ext4:e2fsprogs jq:jq
  cargo build --config .config/gate.toml --quiet
  binary=$(cargo test --config .config/gate.toml --quiet --lib --no-run --message-format json |
    jq -r 'select(.target.name == "skep_transfer").executable // empty')
  SEED=${SEED:-$RANDOM} HINT_ROUNDS=${HINT_ROUNDS:-600} tests/lib/isolate.sh "$binary" --ignored --nocapture write_hint
  UNIT_TESTS=$binary SKEP_BIN=$(built_skep debug) tests/vm.sh --hint
}

# Drop-outs, power cuts, slow cards and leaks on emulated boards. Its timing needs an idle machine.
stage_boards() { tests/long/boards/run.sh; }

# Three boards with one site file form a cluster, and fresh cards replace COUNT (default 20) destroyed ones
# while PostgreSQL is written. Its timing needs an idle machine.
stage_site() { tests/long/site/run.sh; }

# Three boards apply COUNT (default 8) good and bad revisions of an application, with a power cut in half
# of them. After each, the site runs exactly one revision, with data that this revision can read.
stage_revisions() { tests/long/revisions/run.sh; }

# Good and bad releases of the site guide's application lose no acknowledged write of a client, and stay
# within the guide's downtime. Its timing needs an idle machine.
stage_rollouts() { tests/long/rollouts/run.sh; }

# Changes of real images stay within their budgets of bytes sent and written, also through power cuts.
stage_shipping() { tests/long/shipping/run.sh; }

# Walks at random through chores and accidents: STEPS (default 250) steps with short intervals, and then
# DEFAULT_STEPS (default 50) with the default intervals and PostgreSQL.
walk() {
  tests/long/walk/run.sh "$1"
  DEFAULTS=1 STEPS=${DEFAULT_STEPS:-50} tests/long/walk/run.sh "$1"
}

# The walk on two boards. Then the disk space that 30 updates take.
stage_walk_home() {
  walk home
  tests/long/walk/growth.sh
}

# The walk on three VMs behind NAT and a load balancer, under load. Needs an idle machine.
stage_walk_cloud() { walk cloud; }

# The walk on a site of identical cards, with a worker on a slow uplink.
stage_walk_site() { walk site; }

# One Compose file with nginx, a private image, Redis and PostgreSQL, through moves, a restore and removal.
stage_stack() { tests/long/stack/run.sh; }

# The same projects under Docker Compose and under `skep compose`. Its timing needs an idle machine.
stage_compose() { tests/long/compose/run.sh; }

# `build:` with a current Docker Engine and buildx, on both image stores.
stage_builders() { tests/long/builders/run.sh; }

# skep's and Docker's clients through a real sshd.
stage_ssh() { tests/long/ssh/run.sh; }

# The commands and files of the task guides, with PostgreSQL, Caddy, Traefik, Pebble, HAProxy, restic and sshd.
stage_guides() { tests/long/guides/run.sh; }

# Two nodes beside the real firewalld, ufw and dhcpcd.
stage_hosts() { tests/long/hosts/run.sh; }

# dnsmasq, an OpenVPN server, and an OpenVPN client with gluetun's firewall, as Compose services on three nodes.
stage_vpn() { tests/long/vpn/run.sh; }

# The dashboard in headless Chromium: on a mock of 50 nodes and 500 tasks, and on three real nodes.
stage_dashboard() { tests/long/dashboard/run.sh; }

# Docker's CLI in three versions, the Python SDK, Prometheus, Traefik and Ansible, on three nodes.
stage_clients() { tests/long/clients/run.sh; }

# Rolling upgrades from the previous release and rollbacks to it, and the direct upgrade from an older
# one. Run this after any change of a format.
# RELEASES selects commits, each with an optional prebuilt binary: RELEASES="8d3888f2=/path/to/skep".
stage_upgrade() {
  local releases
  read -ra releases <<<"${RELEASES:-}"
  tests/long/upgrade/run.sh "${releases[@]}"
}

# The units and an upgrade under systemd, in namespaces.
stage_systemd() {
  cargo build --quiet
  tests/systemd.sh
}

# The release files in two kinds of VM with cgroup v2 and systemd, and 20 power cuts.
stage_vm() {
  cross/build.sh x86_64 aarch64
  tests/vm.sh --rounds "${ROUNDS:-20}"
  tests/vm.sh --arch arm64 --rounds 2
  tests/vm.sh --storage
  tests/vm.sh --apparmor
  tests/vm.sh --config
  tests/vm.sh --freezer
  tests/vm.sh --clock
  tests/vm.sh --wireguard
  tests/vm.sh --systemd
  tests/vm.sh --docker
  tests/vm.sh --connections
}

# The guide for two machines on two booted VMs with USB disks: upgrades, shutdowns, power cuts and cron.
stage_booted() { tests/long/booted/run.sh; }

# The guide for a site on booted copies of one disk image: forming, updates by Git and stick, and a replacement.
stage_booted_site() { tests/long/booted/site.sh; }

# The README, a read-only root and skep's memory on booted ARM machines: 64-bit with 16 KiB pages, and 32-bit.
# Two emulated managers lose their leader on a busy host, so this needs an idle machine.
stage_arm() { tests/long/booted/arm.sh; }

# Builds the static binary of the tree in a directory, and prints the path of a copy.
static_binary() {
  (cd "$1" && cross/build.sh "$(uname -m)" >&2) || return
  install -D "$1"/dist/skep-*-"$(uname -m)" "$top/target/long/$2/skep" && echo "$top/target/long/$2/skep"
}

# Runs one benchmark, against its peer or an earlier release. SKEP and BASELINE name binaries that are already built.
run_benchmark() {
  if [ "$1" = reboot ]; then
    TIME_BUDGETS=1 cargo_test --quiet --release --test it -- --nocapture after_a_reboot
    return
  fi
  # Releases 0.10.0 and 0.6.0.
  local -A baselines=([services]=8d3888f2 [swarm]=c287b62e)
  local commit=${baselines[$1]:-}
  if [[ -z ${BASELINE:-} && -n $commit ]]; then
    mkdir -p "target/released/static-$commit"
    git archive "$commit" | tar -x -C "target/released/static-$commit"
    BASELINE=$(static_binary "target/released/static-$commit" "baseline-$commit")
  fi
  SKEP=${SKEP:-$(static_binary . current)}
  export SKEP BASELINE
  "tests/bench/$1.sh"
}

# Each benchmark is a stage, so that --resume repeats only those that missed a budget.
for name in "${benchmarks[@]}"; do eval "stage_bench-$name() { run_benchmark $name; }"; done

# Twenty minutes of starting and stopping containers.
stage_soak() { tests/bench/soak.sh; }

# The Debian package, the install script and `cargo install --git`.
stage_install() { tests/long/install/run.sh; }

# Builds and runs the release files for every architecture.
stage_release() {
  tests/release.sh
  tests/release/native.sh
}

# Checks that a clean build in another directory gives the same bytes.
stage_again() {
  local target=${TARGET:-aarch64} folder
  folder=$(mktemp -d "${TMPDIR:-/tmp}/skepagain.XXXXXX")
  # Both builds remove what is in dist/.
  mkdir -p dist && cp -a dist "$folder/kept"
  cross/build.sh "$target"
  git clone --quiet . "$folder/other"
  (cd "$folder/other" && cross/build.sh "$target")
  (cd "$folder/other/dist" && sha256sum skep-*) >"$folder/sums"
  (cd dist && sha256sum --check "$folder/sums")
  rm -rf dist && cp -a "$folder/kept" dist
  rm -rf "$folder"
}

# Two architectures in one swarm.
stage_hybrid() {
  cross/build.sh x86_64 aarch64
  tests/hybrid.sh
}

cargo_deny() {
  command -v cargo-deny >/dev/null || cargo install --quiet --locked cargo-deny
  cargo deny "$@"
}

# Licences, bans and sources of all dependencies.
stage_deny() { cargo_deny check bans licenses sources; }

# Known vulnerabilities in dependencies.
stage_advisories() {
  cargo_deny fetch db || not_run "cannot fetch the advisory database"
  cargo_deny check advisories
}

# The demo and both forms of tests/run.sh from a fresh clone, on a just booted machine with systemd, Docker and skep.
stage_clone() { tests/long/clone/run.sh; }

list_stages() {
  local entry name
  echo "usage: sudo tests/long.sh [--resume] STAGE…|all"
  printf '\n%7s  %-18s %s\n' MINUTES STAGE 'LAST RESULT'
  for entry in "${stages[@]}"; do
    if [ "${entry%:*}" = bench ]; then
      printf '%7s  bench, which is:\n' "${entry#*:}"
      for name in "${benchmarks[@]}"; do printf '%7s  %s\n' '' "$(result_of "bench-$name")"; done
    else
      printf '%7s  %s\n' "${entry#*:}" "$(result_of "${entry%:*}")"
    fi
  done
}

# Adds the stages that the arguments name to $requested, and sets $resume.
parse_arguments() {
  local argument
  for argument; do
    case $argument in
    -h | --help) list_stages && exit ;;
    --resume) resume=1 ;;
    all) parse_arguments "${stages[@]%:*}" ;;
    bench) parse_arguments "${benchmarks[@]/#/bench-}" ;;
    *)
      declare -F "stage_$argument" >/dev/null || die "no stage '$argument': run tests/long.sh for a list"
      requested+=("$argument")
      ;;
    esac
  done
}

requested=() resume=
parse_arguments "${@:---help}"
[ ${#requested[@]} != 0 ] || die "name the stages to resume, as in: tests/long.sh --resume all"
need_root tests/long.sh
need_rust
need_rust_linters
mkdir -p target/long
stage_commit=$(git describe --always --dirty)
trap 'print_summary "${requested[@]}"; give_back' EXIT
trap 'exit 130' INT TERM
run_stages "${requested[@]}"
none_failed "${requested[@]}"
