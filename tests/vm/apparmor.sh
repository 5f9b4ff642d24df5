#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --apparmor`. Tests that containers, exec and health
# probes get their AppArmor profile, and what it denies. An unconfined service is the control.
set -eu
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh

# create NAME [OPTION…]: starts a service that exits with 42 on SIGTERM, and waits until it runs.
create() {
  skep service create -d -q --no-resolve-image --restart-condition none --stop-grace-period 5m \
    --name "$@" box:1 /busybox sh -c 'trap "exit 42" TERM; /busybox sleep 10000 & wait'
  await "$1 runs" is_running "$1"
}
task() { skep service ps -q --no-trunc "$1"; }
inspect() { skep container inspect --format "$2" "$(task "$1")"; }
has_profile() {
  expect "profile of $1" "$2" "$(cut -d' ' -f1 "/proc/$(inspect "$1" '{{.State.Pid}}')/attr/apparmor/current")"
  expect "inspect of $1" "$2" "$(inspect "$1" '{{.AppArmorProfile}}')"
}
stops_gracefully() {
  skep container stop "$(task "$1")" >/dev/null
  expect "exit status of $1" 42 "$(inspect "$1" '{{.State.ExitCode}}')"
}

# Prints the operations that succeed. All other restrictions on them are lifted by $permissive.
cat >/usr/local/bin/operations <<'SCRIPT'
try() { name=$1; shift; "$@" >/dev/null 2>&1 && printf '%s ' "$name"; }
rewrite() { value=$(cat "$1") && echo "$value" >"$1"; }
try inet perl -e 'socket(S, 2, 1, 0) or exit 1'
try unix perl -e 'socket(S, 1, 1, 0) or exit 1'
try signal sh -c 'sleep 100 & kill $!'
try trace readlink /proc/1/exe
try pid rewrite /proc/self/oom_score_adj
try shm rewrite /proc/sys/kernel/shmmni
try alg perl -e 'socket(S, 38, 5, 0) or exit 1'
try mount /busybox mount -t tmpfs none /data
try sysctl rewrite /proc/sys/kernel/msgmax
try net rewrite /proc/sys/net/ipv4/ip_default_ttl
try irq rewrite /proc/irq/default_smp_affinity
try sysrq sh -c ': >/proc/sysrq-trigger'
try firmware ls /sys/firmware/memmap/
try sys sh -c ': >/sys/kernel/profiling'
echo
SCRIPT
allowed="inet unix signal trace pid shm "
denied="alg mount sysctl net irq sysrq firmware sys "
[ -d /sys/firmware/memmap ] || denied=${denied/firmware /}
permissive=(--cap-add SYS_ADMIN --security-opt seccomp=unconfined --security-opt systempaths=unconfined
  --mount "type=bind,src=/sys/kernel,dst=/sys/kernel")
for directory in /usr /bin /lib /lib64; do
  [ ! -e $directory ] || permissive+=(--mount "type=bind,src=$directory,dst=$directory,ro")
done
operations() { skep exec "$(task "$1")" sh /usr/local/bin/operations; }
modprobe af_alg

parser=$(command -v apparmor_parser)
mv "$parser" /root/parser
contains "check without the parser" "apparmor .*warning .*install the package apparmor" "$(skep check)"
skep init >/dev/null
load_image
create early
has_profile early unconfined
contains "info without the parser" "WARNING: containers start without an AppArmor" "$(skep info 2>&1)"
mv /root/parser "$parser"
contains "check" "apparmor .*ok .*skep-default" "$(skep check)"

create confined "${permissive[@]}"
has_profile confined skep-default
expect "info" "[name=apparmor name=seccomp,profile=builtin] 0" \
  "$(skep info --format '{{.SecurityOptions}}') $(skep info 2>&1 | grep -c 'WARNING.*AppArmor')"
create control "${permissive[@]}" --security-opt apparmor=unconfined
has_profile control unconfined
expect "operations without the profile" "$allowed$denied" "$(operations control)"
expect "operations with the profile" "$allowed" "$(operations confined)"

create probed --mount type=bind,src=/usr/local/bin/busybox,dst=/bin/sh,ro \
  --user 1000 --init --security-opt no-new-privileges --health-interval 5s --health-timeout 1m \
  --health-cmd '/busybox cat /proc/self/attr/apparmor/current'
contains "probe" "skep-default (enforce)" "$(inspect probed '{{json .State.Health}}')"
expect "probes through runc" 0 "$(journalctl -b -u skep | grep -c 'health check with runc')"
stops_gracefully probed

create privileged --privileged
has_profile privileged unconfined

# Ubuntu gives runc a profile that only names it.
echo "profile runc $(readlink -f "$(command -v runc)") flags=(attach_disconnected) {
  capability, file, network, unix, mount, umount, pivot_root, signal, ptrace, change_profile, }
profile custom flags=(attach_disconnected) { capability, file, network, unix, signal, ptrace, }" |
  apparmor_parser -K -r
create named --security-opt apparmor=custom
has_profile named custom

create under-runc
has_profile under-runc skep-default
contains "top" "sleep 10000" "$(skep container top "$(task under-runc)")"
runc --root /run/skep/runc kill "$(task under-runc)" CONT
skep container kill -s CONT "$(task under-runc)" >/dev/null
stops_gracefully under-runc

printf skep-default >/sys/kernel/security/apparmor/.remove
expect "exec after the profile was unloaded" "skep-default (enforce)" \
  "$(skep exec "$(task confined)" cat /proc/self/attr/apparmor/current)"
echo "VMTEST OK apparmor"
