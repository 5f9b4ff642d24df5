#!/usr/bin/env bash
# Runs the commands and files of the README and the guides, and checks what they show and promise.
#   usage: sudo tests/long/guides/run.sh [GUIDE…]          SKEP names a binary. VERBOSE=1 prints all output.
#   GUIDE is one of: readme first-cluster two-machines https dead-node offsite-backup unattended remote-deploy cloud
#   (default: all)
#
# Each guide has a script in tests/long/guides, which fails unless it has used every fenced block of the
# guide. The machines have the guides' names and addresses, on a bridge without an uplink. Their
# images come from a registry mirror on that bridge, and hold this machine's programs.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/registry.sh
. tests/long/guides/lib/blocks.sh
. tests/long/guides/lib/machines.sh
. tests/long/guides/lib/cloud-network.sh
. tests/long/lib/python.sh
. tests/long/guides/lib/images.sh
. tests/long/guides/first-cluster.sh
. tests/long/guides/readme.sh
. tests/long/guides/two-machines.sh
. tests/long/guides/https.sh
. tests/long/guides/dead-node.sh
. tests/long/guides/offsite-backup.sh
. tests/long/guides/unattended.sh
. tests/long/guides/remote-deploy.sh
. tests/long/guides/cloud.sh

guides=(readme first-cluster two-machines https dead-node offsite-backup unattended remote-deploy cloud)

# Prints a block with all differences between the guides and what the test runs.
substitute() {
  local text=$1
  text=${text//'https://acme-v02.api.letsencrypt.org/directory'/$acme_directory}
  text=${text//'sudo skep join --token SWMTKN-1-…'/sudo skep join --token ${join_token:-}}
  # The machines have no systemd. This command also restarts the daemon.
  text=${text//'systemctl restart skep'/skep upgrade /usr/bin/skep}
  text=${text//'https://hc.example.net'/$receiver}
  # The cron jobs run every minute.
  text=${text//'*/5 * * * * root'/* * * * * root}
  text=${text//'32 4 * * * root'/* * * * * root}
  text=${text//'30 3 * * * root'/* * * * * root}
  printf '%s\n' "$text"
}

need_proxies() {
  need_packages pebble:pebble
  # Debian's Caddy is too old for the PROXY protocol.
  need_conda caddy 'caddy>=2.8' caddy
  need_conda traefik 'traefik>=3' traefik
}

[ $# -gt 0 ] || set -- "${guides[@]}"
for guide; do
  [[ " ${guides[*]} " = *" $guide "* ]] || die "unknown guide '$guide': use one of ${guides[*]}"
done
need_packages sudo:sudo openssl:openssl dnsmasq:dnsmasq-base ssh:openssh-client sshd:openssh-server \
  script:bsdutils strip:binutils nginx:nginx-light
need_registry
compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || apt_get postgresql
for guide; do
  case $guide in
  https) need_proxies ;;
  offsite-backup) need_packages restic:restic cron:cron ;;
  unattended) need_packages python3:python3 cron:cron ;;
  remote-deploy) need_packages buildah:buildah ;;
  cloud) need_proxies && need_packages buildah:buildah haproxy:haproxy /usr/bin/python3:python3 && need_docker_client ;;
  esac
done
need_skep debug
isolate "$@"

clean_up() {
  local status=$?
  set +e
  if [ $status != 0 ]; then
    print_diagnostics >&2
    say "error: the guide ${guide:-} failed; its last block was ${block_name:-none}"
  fi
  # This ends the clients of cloud.sh.
  rm -f "$work/load/running"
  remove_machines
  stop_servers
  umount "$work/layers"
  rm -rf "$work"
  exit $status
}

work=$(mktemp -d "${TMPDIR:-/tmp}/skepguides.XXXXXX")
trap clean_up EXIT
trap 'exit 1' INT TERM
start_network
build_release
push_nginx
push_postgres
for guide; do
  say "== $guide"
  "test_${guide//-/_}"
  check_all_blocks_used "$guide"
  remove_machines
  say "== $guide: passed"
done
