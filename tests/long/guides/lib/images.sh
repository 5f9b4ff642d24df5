# shellcheck shell=bash disable=SC2154 # guides.sh sets $work.
# Builds stand-ins for Docker Hub's official images from this machine's programs. Each has the paths,
# variables and default command of the original that the guides rely on.

# Pushes the directory images/NAME to the mirror.   usage: push_image NAME:TAG CONFIG_JSON
push_image() {
  local root=$work/images/${1%:*}
  mkdir -p "$root/etc"
  install -d -m 1777 "$root/tmp"
  printf 'root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/:/bin/sh\n' >"$root/etc/passwd"
  echo 'root:x:0:' >"$root/etc/group"
  pack_image "$root" "$1" "$2" "$(dpkg --print-architecture)"
  registry_push "docker-archive:$root.tar" "$mirror/library/$1"
  rm -r "$root" "$root".{tar,parts}
}

# usage: push_nginx [PAGE [COMMAND]]
push_nginx() {
  local root=$work/images/nginx
  install_programs "$root" /usr/sbin/nginx
  mkdir -p "$root"/{etc/nginx,var/lib/nginx,usr/share/nginx/html}
  echo "${1:-Welcome to nginx!}" >"$root/usr/share/nginx/html/index.html"
  echo 'user root; daemon off; pid /tmp/pid; events {} http { access_log off; server { root /usr/share/nginx/html; } }' \
    >"$root/etc/nginx/nginx.conf"
  push_image nginx:alpine '{"Cmd": ["'"${2:-/usr/sbin/nginx}"'"], "Env": ["PATH=/bin"], "StopSignal": "SIGQUIT"}'
}

push_postgres() {
  local root=$work/images/postgres data=/var/lib/postgresql/data version programs
  version=$(find /usr/lib/postgresql -path '*/bin/postgres' | cut -d/ -f5 | sort -n | tail -n 1)
  programs=/usr/lib/postgresql/$version
  install_programs "$root" "$programs"/bin/{postgres,initdb,psql,pg_isready} "$programs"/lib/{plpgsql,dict_snowball}.so
  mkdir -p "$root"/usr/share/{postgresql,zoneinfo}
  cp -rL "/usr/share/postgresql/$version" "$root/usr/share/postgresql"
  install -d -o 999 -g 999 -m 700 "$root$data" "$root/var/run/postgresql"
  cat >"$root/server" <<'SCRIPT'
set -e
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  echo "$POSTGRES_PASSWORD" |
    initdb --no-locale --auth-local trust --auth-host scram-sha-256 --pwfile "${POSTGRES_PASSWORD_FILE:-/dev/stdin}"
  echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses='*'
SCRIPT
  push_image postgres:17 "$(jq -n --arg data $data --arg path "/bin:$programs/bin" '{User: "999",
    Cmd: ["sh", "/server"], Env: ["PGDATA=\($data)", "PATH=\($path)", "PAGER=cat"], Volumes: {($data): {}},
    StopSignal: "SIGINT"}')"
}

# The base image of shop.py, with Python and psql.
push_shop_base() {
  local root=$work/images/shop-base psql
  psql=$(find /usr/lib/postgresql -path '*/bin/psql' | sort -V | tail -n 1)
  install_python "$root" "$psql"
  push_image shop-base:1 "$(jq -n --arg path "/bin:/usr/bin:${psql%/*}" \
    '{Cmd: ["python3", "/shop.py"], Env: ["PATH=\($path)"]}')"
}

# Both proxies trust only the given CA.   usage: push_proxies CA_FILE
push_proxies() {
  local root=$work/images/caddy
  install_programs "$root" /usr/bin/env
  install "$tools/caddy/bin/caddy" "$root/usr/bin/caddy"
  install -D "$1" "$root/etc/ssl/certs/ca-certificates.crt"
  push_image caddy:2 '{"Cmd": ["/usr/bin/caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"],
    "Env": ["XDG_DATA_HOME=/data", "XDG_CONFIG_HOME=/config"]}'

  root=$work/images/traefik
  # Traefik needs the dynamic loader, but ldd does not list it.
  install_programs "$root" /usr/bin/env
  install "$tools/traefik/bin/traefik" "$root/traefik"
  install -D "$1" "$root/etc/ssl/certs/ca-certificates.crt"
  push_image traefik:v3 '{"Entrypoint": ["/traefik"]}'
}
