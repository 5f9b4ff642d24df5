# shellcheck shell=bash
# Functions for the tests in the virtual machine. Sourced.

# await DESCRIPTION COMMAND…: fails unless the command succeeds within five minutes.
await() {
  local what=$1 deadline=$((SECONDS + 300))
  shift
  until "$@" >/dev/null 2>&1; do
    if [ $SECONDS -ge $deadline ]; then
      echo "timed out: $what"
      skep service ls -q | xargs -r skep service ps --no-trunc
      exit 1
    fi
    sleep 0.5
  done
  echo "VMTEST $what"
}

# An image with busybox, and with a file for empty volumes.
load_image() {
  local digest
  mkdir -p /tmp/image/root/data
  cd /tmp/image || exit
  cp /usr/local/bin/busybox root/
  echo seed >root/data/seed
  tar -C root -cf layer.tar .
  digest=$(sha256sum layer.tar | cut -d' ' -f1)
  printf '{"architecture":"%s","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
    "$(dpkg --print-architecture)" "$digest" >config.json
  echo '[{"Config":"config.json","RepoTags":["box:1"],"Layers":["layer.tar"]}]' >manifest.json
  tar -cf image.tar manifest.json config.json layer.tar
  skep image load -q -i image.tar
}

is_running() { skep service ps --format '{{.CurrentState}}' "$1" | grep -q ^Running; }

# expect DESCRIPTION EXPECTED ACTUAL
expect() {
  [ "$2" = "$3" ] || { echo "$1: expected '$2', got '$3'" && exit 1; }
  echo "VMTEST $1: $3"
}

# contains DESCRIPTION PATTERN TEXT
contains() {
  grep -q -e "$2" <<<"$3" || { echo "$1: no '$2' in: $3" && exit 1; }
  echo "VMTEST $1"
}
