#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --freezer`. Checks that a round pauses a writer with
# the freezer of cgroup v2, and so copies one instant.
set -eu
shopt -s inherit_errexit
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

skep init
load_image
skep volume create data
data=$(skep volume inspect --format '{{.Mountpoint}}' data)
# An export reads in directory order, which differs between file systems. The large file must lie between the others.
touch "$data"/{1,2,3}
read -r a middle z <<<"$(find "$data" -type f -printf '%f ')"
head -c 20M /dev/urandom >"$data/$middle"
# The file `z` never has more lines than `a`, and at most one less.
skep service create -d --no-resolve-image --name writer --stop-signal KILL --mount src=data,dst=/data box:1 \
  /busybox sh -c "while :; do echo >>/data/$a; echo >>/data/$z; /busybox usleep 1000; done"
await "the writer runs" is_running writer

has_more_lines() { [ "$(wc -l <"$data/$z")" -gt "$1" ]; }

# Exports the volume with the given flags, and prints by how many lines `a` is ahead of `z`.
lead() {
  rm -rf /tmp/copy /tmp/copy.tar
  mkdir /tmp/copy
  skep volume export "$@" -o /tmp/copy.tar data 2>/tmp/messages
  tar -C /tmp/copy -xf /tmp/copy.tar
  cmp "/tmp/copy/$middle" "$data/$middle"
  echo $(($(wc -l <"/tmp/copy/$a") - $(wc -l <"/tmp/copy/$z")))
}

contains "without a pause, the files are from different instants" '^-\|^[2-9]\|^1.' "$(lead --no-pause)"
for _ in 1 2 3; do
  contains "a round copies one instant" '^[01]$' "$(lead)"
  expect "the export's message" 'Making a temporary copy, so that the tasks pause only briefly' "$(cat /tmp/messages)"
  await "the writer resumes" has_more_lines "$(wc -l <"$data/$z")"
done
skep service rm writer
echo "VMTEST OK freezer"
