# shellcheck shell=bash disable=SC2154,SC2034 # The files of the walk share their variables.
# The project ~/shop, its registry and its client. `db` keeps rows in ./data and has a volume,
# `proxy` has only a configuration file, and `web` has no data.
# It reads a USB disk, which both boards share.

need_registry
need_packages dnsmasq:dnsmasq-base
mkdir -p target/long

registry=10.9.1.254:5000
# Incompressible data in each version.
padding_kib=0
add_standby='skep compose standby add --interval 5s --start-alone-after 15s'

# What the checks expect. `home` is the board on which the user types, and `holder` has the data.
state=running serving=1 edit=0 edit_count=0 edited_at=0 home=1 holder=1
# The newest version in the registry, and whether it is broken.
published=0 is_published_broken=false
# The boards that have the user's folder.
folders=([1]=1)

# The switch also serves as the router's name server, which the strict check asks.
start_router() {
  local dir=$swarm_dir/registry
  on_switch ip link set lo up
  nsenter "--net=/run/netns/${swarm_ns}b" dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ 2>/dev/null &
  mkdir -p "$dir" "/etc/skep/certs.d/$registry"
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=registry \
    -addext "subjectAltName=IP:${registry%:*}" -keyout "$dir/key" -out "/etc/skep/certs.d/$registry/ca.crt" 2>/dev/null
  REGISTRY_CERT=/etc/skep/certs.d/$registry/ca.crt REGISTRY_KEY=$dir/key \
    registry_start "$dir" "$registry" nsenter "--net=/run/netns/${swarm_ns}b"
}

# Pushes the next version under the tag.   usage: publish good|broken
publish() {
  local root=$swarm_dir/release program
  published=$((published + 1)) is_published_broken=false
  rm -rf "$root"*
  install -D /bin/busybox "$root/bin/busybox"
  for program in sh cat httpd sort sync tail touch; do ln -s busybox "$root/bin/$program"; done
  install -D tests/long/walk/app/main.sh "$root/main.sh"
  install -D tests/long/walk/app/add.sh "$root/www/cgi-bin/add"
  ln -s /data/rows /data/faults "$root/www"
  echo "$published" >"$root/version"
  head -c "${padding_kib}K" /dev/urandom >"$root/padding"
  if [ "$1" = broken ]; then
    touch "$root/broken"
    is_published_broken=true
  fi
  CREATED=$(date -u +%FT%TZ) pack_image "$root" app:latest '{"Cmd": ["/main.sh"], "Env": ["PATH=/bin"]}' "$(dpkg --print-architecture)"
  registry_push "docker-archive:$root.tar" "$registry/app:latest" on_switch
}

# Runs a command in the project's folder, and keeps its output in $output.   usage: user COMMAND
user() {
  local status=0
  output=$(at_home "$home" "mkdir -p shop; cd shop; $1" 2>&1 </dev/null) || status=$?
  printf 'pi%s$ %s\n%s\n[status %s]\n' "$home" "$1" "$output" "$status" >>"$log"
  return "$status"
}

# Like `user`, for a command that must succeed.
chore() { user "$1" || die "'$1' has failed on pi$home: $output"; }

write_files() {
  chore "echo $edit | tee app.conf >Caddyfile; cat >compose.yaml <<YAML
volumes: {uploads: }
services:
  db:
    image: &image $registry/app
    restart: unless-stopped
    environment: {EDIT: $edit}
    volumes: [./data:/data, uploads:/uploads, ./app.conf:/app.conf:ro]
    ports: [8081:80]
  web:
    image: *image
    restart: unless-stopped
    environment: {EDIT: $edit}
    volumes: [$usb:/media:ro]
    x-skep: {shared_binds: true}
    ports: [8080:80]
  proxy:
    image: *image
    restart: unless-stopped
    environment: {EDIT: $edit}
    volumes: [./Caddyfile:/app.conf:ro]
    ports: [8082:80]
YAML
sync . app.conf Caddyfile compose.yaml"
}

mount_usb() { mount -t tmpfs usb "$usb"; }

stop_services() { umount --quiet "$usb" ${backup_disk:+"$backup_disk"}; }

# Starts the boards, and deploys the project with its standby.   usage: start_project LOG_FILE
start_project() {
  log=$1
  : >"$log"
  echo "nameserver ${registry%:*}" >/etc/resolv.conf
  CARD=${CARD:-fast} start_boards two-managers
  start_router
  usb=$swarm_dir/usb
  mkdir "$usb"
  echo "LABEL=usb $usb ext4 nofail 0 2" >>/etc/fstab
  mount_usb
  publish good
  chore 'echo mine >notes.txt; sync notes.txt'
  write_files
  chore 'skep compose up -d'
  chore "$add_standby"
}

# usage: fetch PORT PATH
fetch() { on_switch curl -sf --max-time 2 "10.9.1.$home:$1/$2"; }

# Each line of $acknowledged has a row and the time of its acknowledgement.
start_client() {
  acknowledged=$swarm_dir/acknowledged
  : >"$acknowledged"
  (
    for ((row = 1; ; row++)); do
      home=$((1 + row % 2))
      [ "$(fetch 8081 "cgi-bin/add?$row")" != stored ] || echo "$row $EPOCHSECONDS" >>"$acknowledged"
      sleep 0.2
    done
  ) &
}
