#!/usr/bin/env bash
# Measures what a change of an image costs three emulated boards, and cuts their power while it travels.
#   usage: sudo tests/long/shipping/run.sh
#
# All three are managers, and each runs one replica. For each change, the client pipes the whole archive
# to pi1 with -H ssh://, and updates the service. The script also makes the patch archive of the change.
#
# The client's bytes are those of both directions, without ssh's own. A node's bytes are all that it
# receives during the update. Written bytes are those that reach a card.
#
# CUTS (default 6) is the number of power cuts. SKEP names a binary instead of a release build.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
CARD=${CARD:-fast} CARD_SIZE=4G
. tests/long/boards/lib/boards.sh
. tests/long/shipping/images.sh
is_isolated || build_layers
isolate "$@"
export LC_ALL=C WAIT_SECONDS=600
cli_timeout=900

missed=()
previous=

# Stands for ssh, and counts the bytes of both directions.
install_ssh() {
  mkdir "$swarm_dir/client"
  cat >"$swarm_dir/client/ssh" <<SCRIPT
#!/usr/bin/env bash
[[ \$* = *dial-stdio* ]] || exit 0
tee -a "$swarm_dir/client/sent" | "$SKEP" -H "unix://$swarm_dir/1/exec/skep.sock" system dial-stdio |
  tee -a "$swarm_dir/client/received"
SCRIPT
  chmod +x "$swarm_dir/client/ssh"
}

load_from_client() { PATH=$swarm_dir/client:$PATH "$SKEP" -H ssh://pi1 image load -q < <(cat "$1"); }

received_bytes() { ip -n "${swarm_ns}b" -json -stats link show "p$1" | jq '.[0].stats64.tx.bytes'; }

synced_written_bytes() { card_sync "$1" && card_written_bytes "$1"; }

used_bytes() { du --summarize --block-size=1 "$swarm_dir/$1/data/images" | cut -f 1; }

serves() {
  local n
  for n in "${nodes[@]}"; do [ "$(on_switch curl -sm 2 "10.9.1.$n/version")" = "$1" ] || return 1; done
}

deploy() {
  on 1 service update -d --image shop:latest shop >/dev/null 2>&1
  wait_for "all boards to serve $1" serves "$1"
}

# Prints a figure. The limit - means that it has no target.   usage: report WHAT VALUE LIMIT [DIVISOR UNIT]
report() {
  local figures
  figures=$(awk -v value="$2" -v limit="$3" -v divisor="${4:-1e6}" -v unit="${5-MB}" 'BEGIN {
    printf "%8.2f %-3s", value / divisor, unit
    if (limit != "-") printf "  target %s%s", limit, (value / divisor > limit ? "  MISSED" : "") }')
  printf '  %-34s %s\n' "$1" "$figures"
  [[ $figures != *MISSED ]] || missed+=("$change: $1")
}

# The limits are in MB.   usage: ship VERSION CLIENT_LIMIT NODE_LIMIT WRITTEN_LIMIT LAYER…
ship() {
  local n received=() written=() most_received=0 most_written=0 value start_ms
  change=$1
  write_image "$1" "${@:5}"
  : >"$swarm_dir/client/sent"
  : >"$swarm_dir/client/received"
  for n in "${nodes[@]}"; do received[n]=$(received_bytes "$n") written[n]=$(synced_written_bytes "$n"); done
  start_ms=$(now_ms)
  load_from_client "$swarm_dir/$1.tar" >/dev/null
  deploy "$1"
  say "$1: served after $(($(now_ms) - start_ms)) ms"
  for n in "${nodes[@]}"; do
    value=$(($(received_bytes "$n") - received[n]))
    most_received=$((value > most_received ? value : most_received))
    value=$(($(synced_written_bytes "$n") - written[n]))
    most_written=$((value > most_written ? value : most_written))
  done
  report "client" "$(cat "$swarm_dir"/client/{sent,received} | wc -c)" "$2"
  report "received by a node, at most" "$most_received" "$3"
  report "written by a node, at most" "$most_written" "$4"
  "$SKEP" image patch -o "$swarm_dir/$1.patch" "$swarm_dir"/{"$previous","$1"}.tar 2>/dev/null
  report "patch archive" "$(stat -c %s "$swarm_dir/$1.patch")" "$3"
  previous=$1
}

ship_first_image() {
  local n used=() written=() unpacked root=$swarm_dir/unpacked name
  change=first previous=first
  write_image first base-head python-1 go-1
  for name in base-head python-1 go-1; do
    mkdir -p "$root/$name" && tar -C "$root/$name" -xf "$layer_dir/$name.tar"
  done
  unpacked=$(du --summarize --block-size=1 "$root" | cut -f 1)
  rm -r "$root"
  for n in 1 2; do used[n]=$(used_bytes "$n") written[n]=$(synced_written_bytes "$n"); done
  load_from_client "$swarm_dir/first.tar" >/dev/null
  on 1 service create -d --name shop --mode global --publish mode=host,target=80,published=80 \
    --update-parallelism 0 shop:latest >/dev/null 2>&1
  wait_for "all boards to serve the first image" serves first
  say "first: $(($(stat -c %s "$swarm_dir/first.tar") / 1000000)) MB; relative to its $((unpacked / 1000000)) MB unpacked:"
  for n in 1 2; do
    report "used on pi$n" $(($(used_bytes "$n") - used[n])) 1.1 "$unpacked" ''
    report "written on pi$n" $(($(synced_written_bytes "$n") - written[n])) 1.1 "$unpacked" ''
  done
}

# Applies the largest patch on a board that has only its base, with a new daemon.
measure_memory() {
  local before
  change=memory
  on 3 node update --availability drain pi3 >/dev/null
  WAIT_SECONDS=120 wait_for "pi3 to drop the new base" drop_images 3
  on 3 image load -q -i "$swarm_dir/binary.tar" >/dev/null
  board_off 3 && board_on 3
  before=$(memory_kib 3 RssAnon)
  on 3 image load -q -i "$swarm_dir/security.patch" >/dev/null &
  local peak=$before value
  while kill -0 $! 2>/dev/null; do
    value=$(memory_kib 3 RssAnon) peak=$((value > peak ? value : peak))
    sleep 0.01
  done
  wait $!
  say "memory:"
  report "to apply the patch of the base" $((peak - before)) 48 1024 MiB
  on 1 node update --availability active pi3 >/dev/null
  wait_for "pi3 to serve again" serves "$previous"
}

drop_images() {
  on "$1" image ls -q --no-trunc | sort -u | xargs -r "$SKEP" -H "unix://$swarm_dir/$1/exec/skep.sock" image rm -f
}

# A save verifies the diff ID of every layer.
verify_images() {
  local n id
  for n in "${nodes[@]}"; do
    for id in $(on "$n" image ls -q --no-trunc | sort -u); do
      on "$n" image save "$id" >/dev/null || die "image $id is damaged on pi$n"
    done
  done
}

# Each round needs a layer that no board has.   usage: cut_during load|patch|copy ROUND
cut_during() {
  local version=cut-$2 victim=1 root=$swarm_dir/root
  mkdir "$root" && tar -C "$root" -xf "$layer_dir/python-1.tar"
  pack_layer cut "$root" $((3000000 + $2))
  rm -r "$root"
  write_image "$version" base-tail cut go-2
  "$SKEP" image patch -o "$swarm_dir/cut.patch" "$swarm_dir"/{"$previous","$version"}.tar 2>/dev/null
  case $1 in
  load) load_from_client "$swarm_dir/$version.tar" >/dev/null 2>&1 & ;;
  patch) on 1 image load -q -i "$swarm_dir/cut.patch" >/dev/null 2>&1 & ;;
  copy)
    victim=2
    on 1 image load -q -i "$swarm_dir/cut.patch" >/dev/null
    on 1 service update -d --image shop:latest shop >/dev/null 2>&1 &
    ;;
  esac
  wait_for "pi$victim to unpack the layer" compgen -G "$swarm_dir/$victim/data/images/tmp/layer-*/fs/usr"
  sleep "$((RANDOM % 4)).$((RANDOM % 10))"
  board_off "$victim"
  wait $! || :
  board_on "$victim"
  swarm_ready 3
  on 1 image load -q -i "$swarm_dir/cut.patch" >/dev/null
  deploy "$version"
  say "ok: a power cut of pi$victim during a $1"
  rm "$swarm_dir/$previous.tar"
  previous=$version
}

start_boards three-managers
architecture=$(api_of 1 /version | jq -er .Arch)
install_ssh
ship_first_image
ship top-layer 0.2 - - base-head python-1 go-1
ship new-times 1 1 - base-head python-new-times go-1
ship same-times 1 1 10 base-head python-same-times go-1
ship binary - 0.4 - base-head python-same-times go-2
ship security - 12 - base-tail python-same-times go-2
measure_memory
paths=(load patch copy)
for ((round = 0; round < ${CUTS:-6}; round++)); do cut_during "${paths[round % 3]}" $round; done
verify_images
[ ${#missed[@]} = 0 ] || die "missed targets: $(printf '%s; ' "${missed[@]}")"
