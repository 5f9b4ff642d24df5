#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --clock`. Checks a nightly job through steps of the clock.
set -eu
shopt -s inherit_errexit
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

runs() { skep service ps -q nightly | wc -l; }
has_completed() { [ "$(skep service ps nightly | grep -c 'Complete .*Complete ')" -ge "$1" ]; }

date -us '2040-03-01 12:00'
skep init
load_image
skep service create -d --no-resolve-image --name nightly --schedule '30 3 * * *' box:1 /busybox true
expect "runs at the creation" 0 "$(runs)"
date -us '2040-03-02 03:29:55'
await "the timer follows the clock" has_completed 1
date -us '2040-03-02 03:29:55'
sleep 15
expect "runs after the due time has passed twice" 1 "$(runs)"
date -us '2040-03-09 12:00'
await "a missed run is made up" has_completed 2
sleep 15
expect "runs after a missed week" 2 "$(runs)"
skep service rm nightly
echo "VMTEST OK clock"
