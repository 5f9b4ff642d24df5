# shellcheck shell=bash
# Gives a sandbox its own subtree of each cgroup hierarchy, on cgroup v1, hybrid and v2.
# LIST is a file with a line "MOUNT_POINT CGROUP" for each hierarchy. Source tools.sh first.

# Prints this process's cgroup in the v1 hierarchy that has these mount options.
own_v1_cgroup() {
  awk -F: -v options=",$1," '$2 != "" && index(options, "," $2 ",") { print $3 }' /proc/self/cgroup
}

# Gives the children of a v2 cgroup the controllers that containers use.
enable_controllers() {
  local name
  for name in $(<"$1/cgroup.controllers"); do
    case $name in cpu | cpuset | io | memory | pids) echo "+$name" >"$1/cgroup.subtree_control" ;; esac
  done
}

# usage: create_cgroups LIST
create_cgroups() {
  local hierarchy type options parent cgroup file
  while read -r hierarchy type options; do
    # On v2 only the root may have both processes and children with controllers.
    parent=$hierarchy
    [ "$type" = cgroup2 ] || parent+=$(own_v1_cgroup "$options")
    cgroup=$(mktemp -d "$parent/skep-sandbox-XXXXXX")
    chmod 755 "$cgroup"
    echo "$hierarchy $cgroup" >>"$1"
    if [ "$type" = cgroup2 ]; then
      enable_controllers "$parent"
    # A v1 cpuset accepts no process until it has CPUs and memory nodes.
    elif [ -e "$cgroup/cpuset.cpus" ]; then
      for file in cpuset.cpus cpuset.mems; do cat "$parent/$file" >"$cgroup/$file"; done
    fi
  done < <(awk '$2 ~ "^/sys/fs/cgroup" && $3 ~ /^cgroup2?$/ { print $2, $3, $4 }' /proc/mounts)
}

# Moves this process into the cgroups, and mounts each as its hierarchy.   usage: enter_cgroups LIST ROOT
enter_cgroups() {
  local hierarchy cgroup
  mount -t tmpfs -o mode=755 tmpfs "$2/sys/fs/cgroup"
  # Links such as cpu -> cpu,cpuacct.
  find /sys/fs/cgroup -maxdepth 1 -type l -exec cp -P -t "$2/sys/fs/cgroup" {} +
  while read -r hierarchy cgroup; do
    echo 0 >"$cgroup/cgroup.procs"
    mkdir -p "$2$hierarchy"
    mount --bind "$cgroup" "$2$hierarchy"
  done <"$1"
}

# Kills the processes in a cgroup and below it, and tries to remove it.
kill_cgroup() {
  grep -rh --include cgroup.procs . "$1" | xargs -r kill -KILL
  find "$1" -depth -type d -exec rmdir {} +
}

# usage: remove_cgroups LIST
remove_cgroups() {
  local cgroups cgroup
  mapfile -t cgroups < <(cut -d' ' -f2- "$1")
  # On v1, a frozen process does not exit.
  for cgroup in "${cgroups[@]}"; do
    find "$cgroup" -ignore_readdir_race -name freezer.state -exec sh -c 'echo THAWED >"$1"' sh {} \;
  done
  for cgroup in "${cgroups[@]}"; do wait_for "the removal of $cgroup" kill_cgroup "$cgroup"; done
}
