# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# skopeo writes archives for `image load`, and reads those of `image save`.

REGISTRY=127.0.0.1:5000

stage_skopeo() {
  need_registry
  local work=$swarm_dir/skopeo native
  mkdir "$work"
  native=$(api_of 1 /version | jq -r .Arch)
  registry_start "$work/registry" 127.0.0.1:5000 nsenter "--net=/run/netns/${swarm_ns}1"
  # shellcheck disable=SC2064 # The directory is known now.
  trap "registry_stop '$work/registry'" EXIT
  skopeo_publish_platforms
  skopeo_multi_platform
  skopeo_pulled
  skopeo_docker_archive
}

# Runs a command in the network of the manager, where the registry listens on loopback.
on_manager() { nsenter "--net=/run/netns/${swarm_ns}1" "$@"; }

skopeo_copy() { on_manager skopeo copy --quiet --insecure-policy --src-tls-verify=false --dest-tls-verify=false "$@"; }

# The digest of an image's index or manifest.   usage: skopeo_digest SOURCE
skopeo_digest() {
  on_manager skopeo inspect --tls-verify=false --raw "$1" >"$work/raw"
  skopeo manifest-digest "$work/raw"
}

# Pushes multi:1, an index of web:1 and of an image for s390x.
skopeo_publish_platforms() {
  local name digest
  install -D /dev/null "$work/foreign/file"
  pack_image "$work/foreign" foreign:1 '{}' s390x
  cp "$swarm_dir/images/web.tar" "$work/web.tar"
  for name in "web:$native" foreign:s390x; do
    skopeo_copy --format oci "docker-archive:$work/${name%:*}.tar" "docker://$REGISTRY/multi:${name#*:}"
    digest=$(skopeo_digest "docker://$REGISTRY/multi:${name#*:}")
    jq -n --arg digest "$digest" --argjson size "$(stat -c %s "$work/raw")" --arg architecture "${name#*:}" \
      '{mediaType: "application/vnd.oci.image.manifest.v1+json", $digest, $size, platform: {os: "linux", $architecture}}' \
      >>"$work/entries"
  done
  jq -s '{schemaVersion: 2, mediaType: "application/vnd.oci.image.index.v1+json", manifests: .}' "$work/entries" |
    on_manager curl -sSf --noproxy '*' -X PUT -H 'Content-Type: application/vnd.oci.image.index.v1+json' \
      --data-binary @- "http://$REGISTRY/v2/multi/manifests/1"
}

# All platforms and the digest survive two rounds of load and save, and a push.
skopeo_multi_platform() {
  local digest
  digest=$(skopeo_digest "docker://$REGISTRY/multi:1")
  skopeo_copy --all "docker://$REGISTRY/multi:1" "oci-archive:$work/all.tar:multi:1"
  expect '^Loaded image: multi:1$' on 2 image load -i "$work/all.tar"
  expect "^$native\$" on 2 image inspect -f '{{.Architecture}}' multi:1
  on 2 image save multi:1 | on 3 image load
  on 3 image save -o "$work/saved.tar" multi:1
  expect "^$digest\$" skopeo_digest "oci-archive:$work/saved.tar"
  expect "^$native\$" skopeo inspect --format '{{.Architecture}}' "docker-archive:$work/saved.tar"
  expect '^s390x$' skopeo --override-arch s390x inspect --format '{{.Architecture}}' "oci-archive:$work/saved.tar"
  skopeo_copy --all "oci-archive:$work/saved.tar" "docker://$REGISTRY/pushed:1"
  expect "^$digest\$" skopeo_digest "docker://$REGISTRY/pushed:1"
  on 3 image save --platform linux/s390x -o "$work/one.tar" multi:1
  expect '^s390x$' skopeo inspect --format '{{.Architecture}}' "docker-archive:$work/one.tar"

  on 1 service create --quiet --no-resolve-image --name pinned --constraint node.hostname==pi3 "multi:1@$digest" >/dev/null
  expect '^1/1$' on 1 service ls --format '{{.Replicas}}'
}

# Images from a registry, in OCI and Docker formats. A node has only its own platform of an index.
skopeo_pulled() {
  local name
  skopeo_copy --all --format v2s2 "docker://$REGISTRY/multi:1" "docker://$REGISTRY/list:1"
  skopeo_copy --format v2s2 "docker://$REGISTRY/multi:1" "docker://$REGISTRY/single:1"
  for name in multi list single; do
    on 1 image pull --quiet "$REGISTRY/$name:1" >/dev/null
    on 1 image save -o "$work/$name.tar" "$REGISTRY/$name:1"
    expect "^$(skopeo_digest "docker://$REGISTRY/$name:1")\$" skopeo_digest "oci-archive:$work/$name.tar"
    skopeo_reads "$work/$name.tar"
  done
}

# An archive with several images, of which one has uncompressed layers and a second tag.
skopeo_docker_archive() {
  skopeo_copy "docker://$REGISTRY/multi:1" "docker-archive:$work/docker.tar:plain:1"
  expect '^Loaded image: plain:1$' on 2 image load -i "$work/docker.tar"
  on 2 image tag plain:1 plain:2
  on 2 image save -o "$work/several.tar" plain multi:1
  skopeo_reads "$work/several.tar:plain:2"
  skopeo_reads "$work/several.tar:multi:1"
}

# skopeo inspects and copies the image in both formats, which verifies its layers.
#   usage: skopeo_reads FILE[:NAME]
skopeo_reads() {
  local format
  for format in docker-archive oci-archive; do
    expect 'MESSAGE=hello' skopeo inspect --format '{{.Env}}' "$format:$1"
    skopeo_copy "$format:$1" "dir:$work/copy"
  done
}
