# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# Each board has its own home folder on its card, and sees it at $swarm_dir/home/pi. A Compose project
# and its ./data therefore exist only on the board where they were created.

# The boards' mount namespaces share all mounts except those below $swarm_dir/home. Otherwise one board
# would keep another's card mounted through a power cut.
home_create() {
  mount --make-rshared /
  mkdir "$swarm_dir/home"
  mount -t tmpfs --make-private tmpfs "$swarm_dir/home"
  mkdir "$swarm_dir/home/pi"
}

home_remove() { umount "$swarm_dir/home"; }

# Like exec_on, in the board's home folder.   usage: exec_at_home NODE COMMAND…
exec_at_home() {
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  exec_on "$1" unshare --mount --propagation unchanged sh -ec 'mount --bind "$0" "$1"; cd "$1"; shift; exec "$@"' \
    "$swarm_dir/$1/data/home" "$swarm_dir/home/pi" "${@:2}"
}

# Runs a shell command as the board's user would, with `skep` on the PATH.   usage: at_home NODE COMMAND
at_home() (
  local dir=$swarm_dir/$1
  exec_at_home "$1" env "PATH=$dir/data/bin:$PATH" "SKEP_HOST=unix://$dir/exec/skep.sock" bash -ec "$2"
)
