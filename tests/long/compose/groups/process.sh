# shellcheck shell=bash disable=SC2016
# The environment, user and limits of a container's main process.
echo DOTENV=dotenv >.env
printf '%s\n' 'FILE="from file"' OVERRIDDEN=file >app.env
environment() { inside "$1" 'tr "\0" "\n" </proc/1/environ | sort'; }
process_status() { inside "$1" "grep -E '^($2):' /proc/1/status"; }

step compose up -d
check variable_names '*HOME*PATH*' matching '^[^=]+' environment plain
check env_file 'from file,environment' inside tuned 'echo "$FILE,$OVERRIDDEN"'
check interpolation dotenv-default inside tuned 'echo $DOTENV'
check empty_variable set inside tuned 'echo ${EMPTY+set}'
check unset_image_variable unset inside tuned 'echo ${FROM_IMAGE-unset}'
check special_characters 'a $b*' inside tuned 'echo "$TEXT"'
check unquoted_number 1.1 inside tuned 'echo $NUMBER'
check placeholder '{{*' inside tuned 'echo $TEMPLATE'
check home_and_term 'HOME=/home/app;TERM=*' matching '^(HOME|TERM)=.*' environment tuned
check home_of_unknown_user HOME=/ matching '^HOME=.*' environment numeric
check default_user 'Uid: 0*' process_status plain 'Uid|Gid|Groups'
check named_user 'Uid: 1000*77*' process_status tuned 'Uid|Gid|Groups'
check numeric_user 'Uid: 1234*' process_status numeric 'Uid|Gid|Groups'
check user_and_group '*Gid: 44*' process_status cleared 'Uid|Gid|Groups'
check lowercase_user 'Uid: 1000*' process_status lowercase Uid
check lowercase_workdir /www inside lowercase 'readlink /proc/1/cwd'
check workdir '/new/directory;755*' inside tuned 'pwd; stat -c "%a %u" .'
check hostname 'box;box.example.test' inside tuned 'hostname; hostname -f'
check default_hostname 12 inside plain 'echo ${#HOSTNAME}'
check pid_1 serve inside plain 'cat /proc/1/comm'
check init 0 status inside tuned 'grep -v serve /proc/1/comm'
check image_entrypoint ENTRYPOINT=image matching '^ENTRYPOINT.*' environment numeric
check cleared_entrypoint 'FROM_IMAGE' matching '^(ENTRYPOINT|FROM_IMAGE)' environment cleared
check command_words '*two words,,' inside cleared 'tr "\0" , </proc/1/cmdline'
check stdin /dev/null inside plain 'readlink /proc/1/fd/0'
check tty /dev/pts/0 inside tuned 'readlink /proc/1/fd/0'
check reopen_stdout 0 status inside numeric 'echo text >/proc/1/fd/1'
check default_privileges '*CapEff*' process_status plain 'Umask|Cap...|NoNewPrivs|Seccomp'
check reduced_privileges '*NoNewPrivs: 1' process_status tuned 'Cap...|NoNewPrivs'
check read_only '*Read-only*[exit 1]' inside tuned 'touch /tmp/file 2>&1'
check shm_size '*16384*' matching 'size=[0-9]+' inside tuned 'grep /dev/shm /proc/mounts'
check ulimits '*files *500 *600 *' inside tuned 'grep "open files" /proc/1/limits'
# With runc 1.1.5, the Go runtime sometimes raises the soft limit of an exec to the hard limit.
check exec_ulimit 600 inside tuned 'ulimit -Hn'
check sysctls 777 inside tuned 'cat /proc/sys/net/core/somaxconn'
check default_sysctls '0;0 *' inside plain 'cd /proc/sys/net/ipv4; cat ip_unprivileged_port_start ping_group_range'
check oom_score 200 inside tuned 'cat /proc/1/oom_score_adj'
check memory_limit 67108864 inside tuned 'cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes'
check pids_limit 99 inside tuned 'cd /sys/fs/cgroup; cat pids.max || cat pids/pids.max'
check devices '*null*sensor*' inside tuned 'ls /dev'
check dockerenv 0 status inside plain 'test -f /.dockerenv'
check mtab /proc/mounts inside plain 'readlink /etc/mtab'
check writable_etc 0 status inside plain 'touch /etc/hosts /etc/resolv.conf /etc/hostname'
