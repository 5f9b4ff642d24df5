#!/usr/bin/env bash
# Measures by how much keeping the restore points delays a promotion, and compares that with `cp -a` and
# `sync` of the same files on the same disk.
#   usage: sudo tests/bench/standby_promotion.sh [CASE…]     (SKEP=path skips the release build)
# A case is MEGABYTES:FILES, which stands for one large file beside that many files of 4 KiB.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"

[ $# != 0 ] || set -- 10:100 500:100 10:20000
need_skep release
isolate "$@"
POLL_SECONDS=0.02

standby_field() { api_of 1 /skep/standbys | jq -r ".[0].$1"; }
standby_is() { [ "$(standby_field "$1")" = "$2" ]; }
has_no_standby() { [ "$(api_of 1 /skep/standbys)" = '[]' ]; }
volume_on() { echo "$swarm_dir/$1/data/volumes/$2/_data"; }

# Creates a service whose volume is on pi1, with a current standby on pi2.
#   usage: prepare VOLUME MEGABYTES FILES
prepare() {
  on 1 node update --availability pause pi2 >/dev/null
  on 1 service create --quiet --no-resolve-image --name "$1" --stop-signal KILL \
    --mount "src=$1,dst=/data" busybox sleep 1d >/dev/null
  on 1 node update --availability active pi2 >/dev/null
  head -c "$2MB" /dev/urandom >"$(volume_on 1 "$1")/large"
  head -c $(($3 * 4096)) /dev/urandom | split --bytes 4096 --suffix-length 6 - "$(volume_on 1 "$1")/small-"
  on 1 volume standby add --detach --interval 1h --max-pause 20s "$1" &>/dev/null
  WAIT_SECONDS=900 wait_for "the first copy" standby_is State current
  sync
}

# Prints the milliseconds until the data is on pi2.   usage: promote HISTORY_POLICY
promote() {
  local start
  start=$(now_ms)
  curl -fsS -X POST --unix-socket "$swarm_dir/1/exec/skep.sock" \
    "http://localhost/skep/standbys/$(standby_field ID)/promote?acceptLoss=true&history=$1"
  WAIT_SECONDS=120 wait_for "the promotion" standby_is HolderName pi2
  echo $(($(now_ms) - start))
}

# usage: copy_with_cp VOLUME
copy_with_cp() {
  local start
  start=$(now_ms)
  cp -a --reflink=never "$(volume_on 2 "$1")" "$swarm_dir/copy"
  sync --file-system "$swarm_dir/copy"
  echo $(($(now_ms) - start))
  rm -r "$swarm_dir/copy"
}

# usage: clean_up VOLUME
clean_up() {
  on 1 volume standby rm --force "$1" &>/dev/null
  wait_for "the removal" has_no_standby
  on 1 service rm "$1" >/dev/null
}

start_nodes 2
swarm_init worker
busybox_archive "$swarm_dir/busybox.tar" busybox:latest
load_image "$swarm_dir/busybox.tar"

printf '%10s %8s %14s %12s %10s %16s\n' megabytes files 'discard (ms)' 'keep (ms)' 'added' 'cp and sync (ms)'
for case; do
  megabytes=${case%:*} files=${case#*:}
  volume=data-$megabytes-$files
  prepare "$volume-discard" "$megabytes" "$files"
  discard_ms=$(promote discard)
  clean_up "$volume-discard"
  prepare "$volume-keep" "$megabytes" "$files"
  keep_ms=$(promote require)
  clean_up "$volume-keep"
  printf '%10s %8s %14s %12s %10s %16s\n' "$megabytes" "$files" "$discard_ms" "$keep_ms" \
    $((keep_ms - discard_ms)) "$(copy_with_cp "$volume-keep")"
done
