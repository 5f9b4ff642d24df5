# Runs Debian's docker-registry for tests and benchmarks. Source it after tools.sh.
#
#   need_registry                           installs docker-registry, skopeo and curl if they are missing
#   registry_start DIR HOST:PORT [WRAPPER…] serves DIR/data and waits until it responds. WRAPPER is a command
#                                           prefix such as `ip netns exec NAME`
#   registry_stop DIR                       stops it and keeps its data
#   registry_push SOURCE NAME [WRAPPER…]    copies an image (docker-archive:FILE, oci:DIR:TAG) with all its platforms
#   registry_count DIR METHOD KIND          the number of successful requests for `blobs` or `manifests`
#   registry_bytes DIR                      the bytes of all blobs that it sent
#   registry_reset DIR                      sets these counts to zero
#
# Optional variables of registry_start:
#   REGISTRY_CERT, REGISTRY_KEY   serve TLS with this certificate
#   REGISTRY_CLIENT_CA            require a client certificate from this CA
#   REGISTRY_UPSTREAM             be a pull-through mirror of this URL
# shellcheck shell=bash

need_registry() { need_packages docker-registry:docker-registry skopeo:skopeo curl:curl; }

registry_config() { # DIR HOST:PORT
  echo "version: 0.1"
  echo "log: {level: error}"
  echo "storage: {filesystem: {rootdirectory: '$1/data'}}"
  [ -z "${REGISTRY_UPSTREAM:-}" ] || echo "proxy: {remoteurl: '$REGISTRY_UPSTREAM'}"
  echo "http:"
  echo "  addr: '$2'"
  [ -n "${REGISTRY_CERT:-}" ] || return 0
  echo "  tls:"
  echo "    certificate: '$REGISTRY_CERT'"
  echo "    key: '$REGISTRY_KEY'"
  [ -z "${REGISTRY_CLIENT_CA:-}" ] || echo "    clientcas: ['$REGISTRY_CLIENT_CA']"
}

registry_start() {
  local dir=$1 address=$2 pid
  shift 2
  mkdir -p "$dir"
  registry_config "$dir" "$address" >"$dir/config.yml"
  # The registry reads each REGISTRY_* variable as a setting.
  "$@" env -i "$(command -v docker-registry)" serve "$dir/config.yml" >>"$dir/access.log" 2>>"$dir/error.log" &
  pid=$!
  echo "$pid" >"$dir/pid"
  for _ in $(seq 300); do
    kill -0 "$pid" 2>/dev/null || break
    # A TLS listener also responds to plain HTTP, with status 400.
    "$@" curl -s -m 2 --noproxy '*' -o /dev/null "http://$address/v2/" && return
    sleep 0.1
  done
  die "the registry at $address did not start: $(tail -n 3 "$dir/error.log")"
}

registry_stop() {
  [ -f "$1/pid" ] || return 0
  local pid
  pid=$(cat "$1/pid")
  rm "$1/pid"
  kill "$pid" 2>/dev/null || true
  wait "$pid" 2>/dev/null || true
}

registry_push() {
  local source=$1 name=$2
  shift 2
  "$@" skopeo copy --quiet --all --insecure-policy --dest-tls-verify=false "$source" "docker://$name"
}

# In the access log, fields 6, 7, 9 and 10 are the method, the path, the status and the size of the body.
registry_count() {
  awk -v method="\"$2" -v kind="/$3/" '$6 == method && index($7, kind) && $9 ~ /^2/ { n++ } END { print n + 0 }' \
    "$1/access.log"
}

registry_bytes() {
  awk '$6 == "\"GET" && $7 ~ /\/blobs\// && $9 ~ /^2/ { n += $10 } END { printf "%.0f\n", n }' "$1/access.log"
}

registry_reset() { : >"$1/access.log"; }
