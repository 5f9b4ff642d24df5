#!/usr/bin/env bash
# Measures what nightly updates of the walk's project cost two boards. Each version has 10 MiB of new
# data. Fails if a card grows by a version from the 3rd to the 30th update, or if an unchanged
# `compose pull` reads 1 MB.
#   usage: sudo tests/long/walk/growth.sh        SKEP names a binary instead of a release build.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/long/walk/home.sh
isolate "$@"

padding_kib=10240
start_project "$top/target/long/growth"

has_image() { on "$1" image inspect "$(on 1 service inspect --format '{{.Spec.TaskTemplate.ContainerSpec.Image}}' shop_db)"; }
used_kib() { du -sxk "$swarm_dir/$1/data" | cut -f1; }
bytes_read() { sed -n 's/^rchar: //p' "/proc/$(daemon_pid 1)/io"; }

for ((update = 1; update <= 30; update++)); do
  publish good
  chore 'skep compose update --restore-data --monitor 0'
  wait_for "the second copy" has_image 2
  [ $update != 3 ] || early=("$(used_kib 1)" "$(used_kib 2)")
done
for n in 1 2; do
  growth[n]=$(($(used_kib $n) - early[n - 1]))
  say "pi$n has grown by ${growth[n]} KiB"
done
start=$(bytes_read)
chore 'skep compose pull'
read_bytes=$(($(bytes_read) - start))
say "an unchanged pull has read $read_bytes bytes"
((growth[1] < padding_kib && growth[2] < padding_kib && read_bytes < 1000000)) || die "a figure misses its target"
