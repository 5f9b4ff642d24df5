# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The images of the application in app/, and the registry that has them.

. tests/lib/registry.sh
need_registry

# Incompressible data in each version.
padding_kib=0
# The newest version in the registry, and whether it is broken.
published=0 is_published_broken=false

start_registry() {
  local dir=$swarm_dir/registry
  registry=$router:5000
  mkdir -p "$dir" "/etc/skep/certs.d/$registry"
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=registry \
    -addext "subjectAltName=IP:$router" -keyout "$dir/key" -out "/etc/skep/certs.d/$registry/ca.crt" 2>/dev/null
  REGISTRY_CERT=/etc/skep/certs.d/$registry/ca.crt REGISTRY_KEY=$dir/key \
    registry_start "$dir" "$registry" nsenter "--net=/run/netns/${swarm_ns}b"
}

install_postgres() {
  install_programs "$1" "$postgres"/bin/{postgres,initdb,pg_ctl,psql} "$postgres"/lib/{plpgsql,dict_snowball}.so
  mkdir -p "$1"/{etc,usr/share/{postgresql,zoneinfo}}
  cp -rL "/usr/share/postgresql/${postgres##*/}" "$1/usr/share/postgresql"
  ln -s "$postgres" "$1/postgres"
  echo 'postgres:x:999:999::/:/bin/sh' >"$1/etc/passwd"
}

# Writes the layer that all versions share, as $swarm_dir/STORE-layer.tar.   usage: create_base_layer file|postgres
create_base_layer() {
  local root=$swarm_dir/$1-layer program
  [ ! -e "$root.tar" ] || return 0
  install -D /bin/busybox "$root/bin/busybox"
  [ "$1" != postgres ] || install_postgres "$root"
  for program in sh cat chown httpd mkdir mv rm sleep sort start-stop-daemon sync tail touch wget; do
    ln -sf busybox "$root/bin/$program"
  done
  install tests/long/walk/app/main.sh "$root/main.sh"
  install "tests/long/walk/app/$1-store.sh" "$root/store"
  for program in add rows index.cgi; do install -D tests/long/walk/app/cgi.sh "$root/www/cgi-bin/$program"; done
  ln -s /data/faults "$root/www"
  tar -C "$root" -cf "$root.tar" .
}

# Writes a version as ARCHIVE.tar.   usage: build_image ARCHIVE NAME:TAG STORE VERSION good|broken|crashing
build_image() {
  create_base_layer "$3"
  rm -rf "$1" "$1.parts"
  mkdir "$1"
  echo "$4" >"$1/version"
  head -c "${padding_kib}K" /dev/urandom >"$1/padding"
  touch "$1/$5"
  BASE_LAYER=$swarm_dir/$3-layer.tar CREATED=$(date -u +%FT%TZ) \
    pack_image "$1" "$2" '{"Cmd": ["/main.sh"], "Env": ["PATH=/bin"]}' "$(dpkg --print-architecture)"
}

# Pushes the next version.   usage: publish good|broken [TAG]
publish() {
  published=$((published + 1)) is_published_broken=false
  [ "$1" = good ] || is_published_broken=true
  build_image "$swarm_dir/release" app:latest "$store" $published "$1"
  registry_push "docker-archive:$swarm_dir/release.tar" "$registry/app:${2:-latest}" on_switch
}

# Prints the rows in a copy of /data. PostgreSQL first recovers, as it does after a power cut.
print_stored_rows() {
  local copy
  [ "$store" = postgres ] || { cat "$1/rows" && return; }
  copy=$(mktemp -d)
  cp -r "$1/postgres" "$copy"
  rm -f "$copy/postgres/postmaster.pid"
  chown -R nobody "$copy"
  setpriv --reuid nobody "$postgres/bin/postgres" --single -F -D "$copy/postgres" postgres \
    <<<"COPY rows TO '$copy/rows'" >>"$log" 2>&1 || die "PostgreSQL cannot open the copy in $1"
  cat "$copy/rows"
  rm -r "$copy"
}
