#!/usr/bin/env bash
# Runs `skep compose up --build` with each real builder, for one platform and for two.
#   usage: sudo tests/long/builders/run.sh [BUILDER…]    SKEP=path uses that binary
#
#   containerd, classic   the engine of Debian testing with that image store, and conda-forge's client and buildx
#   legacy                this distribution's engine and client, without BuildKit and so for one platform
#   podman, buildah       this distribution's packages
#
# The output of the builds is written to target/long/builders/.
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../../lib/nodes.sh"
. tests/lib/registry.sh
. tests/long/lib/engine.sh

builders=(containerd classic legacy podman buildah)
[ $# -gt 0 ] || set -- "${builders[@]}"
for builder; do [[ " ${builders[*]} " = *" $builder "* ]] || die "no builder '$builder'; there are: ${builders[*]}"; done
need_packages iptables:iptables buildah:buildah
need_registry
need_engine
distribution_programs=$engine_programs
for package in podman conmon; do [ -x "$distribution_programs/bin/$package" ] || unpack_docker $package; done
need_current_engine
current_programs=$engine_programs
need_docker_version 29
need_conda docker-buildx docker-buildx docker-buildx
current_client=$(dirname "$DOCKER_CLIENT")
need_skep debug
isolate "$@"

results=$top/target/long/builders
rm -rf "$results"
mkdir -p "$results"
REGISTRY=10.9.1.1:5000
unset "${!BUILDX_@}"
native=$(dpkg --print-architecture) foreign=arm64
[ "$native" != arm64 ] || foreign=amd64

on_machine() { nsenter "--net=/run/netns/${swarm_ns}1" "$@"; }

assert_equal() { # DESCRIPTION EXPECTED FOUND
  [ "$2" = "$3" ] || die "$project: $1: expected '$2', found '$3'; see $results/$project.log"
}

# Pushes a base image whose file /base names its architecture.
push_base() {
  local architecture dir=$swarm_dir/base
  mkdir "$dir"
  printf '%s\n' 'FROM scratch' 'COPY base /base' >"$dir/Dockerfile"
  for architecture in "$native" "$foreign"; do
    echo "$architecture" >"$dir/base"
    on_machine buildah build --quiet --format docker --platform "linux/$architecture" --manifest base "$dir"
  done
  on_machine buildah manifest push --tls-verify=false --quiet --rm --all --format v2s2 base "docker://$REGISTRY/base:1"
}

start_builder() {
  export SKEP_BUILDER=docker DOCKER_BUILDKIT=
  PATH=$distribution_programs/bin:$PATH
  case $builder in
  containerd | classic)
    local is_containerd=false
    [ "$builder" = classic ] || is_containerd=true
    engine_programs=$current_programs PATH=$current_client:$PATH
    ENGINE_CONFIG='{"features": {"containerd-snapshotter": '$is_containerd'}}' engine_start
    [ "$(docker info -f '{{json .DriverStatus}}' | jq 'tostring | contains("containerd")')" = $is_containerd ] ||
      die "the engine does not use the $builder store; see $results/dockerd.log"
    say "$(basename "$tools"/docker-buildx/conda-meta/docker-buildx-*.json .json)"
    ;;
  legacy)
    engine_programs=$distribution_programs DOCKER_BUILDKIT=0
    engine_start
    ;;
  *) SKEP_BUILDER=$builder ;;
  esac
  "$SKEP_BUILDER" --version
}

compose() {
  on_machine "$SKEP" compose -f "$swarm_dir/$project/compose.yaml" "$@" 2>>"$results/$project.log" ||
    die "$project: compose $* failed: $(tail -n 3 "$results/$project.log")"
}

# Prints "ARCHITECTURE CONTENT" of a file, for each platform of the node's image.
file_in_image() {
  local saved=$swarm_dir/saved architecture layer
  on 1 image save -o "$saved.tar" "$project-web"
  for architecture in "${architectures[@]}"; do
    skopeo --override-arch "$architecture" copy --quiet --insecure-policy "oci-archive:$saved.tar" "dir:$saved"
    for layer in $(jq -r '.layers[].digest[7:]' "$saved/manifest.json"); do tar -C "$saved" -xf "$saved/$layer"; done
    echo "$(skopeo inspect "dir:$saved" | jq -r .Architecture) $(cat "$saved/$1")"
    rm -r "$saved"
  done
}

# Deploys the project, checks its content, and checks that a second build restarts nothing.
deploy_twice() {
  local dir=$swarm_dir/$project task it
  compose up -d --build
  assert_equal "the task's page" "$(cat "$dir/page-$native")" "$(compose exec -T web /busybox cat /page </dev/null)"
  assert_equal "the image's pages" "$(for it in "${architectures[@]}"; do echo "$it $(cat "$dir/page-$it")"; done)" \
    "$(file_in_image page)"
  task=$(compose ps -q)
  [ -n "$task" ] || die "$project: compose ps lists no task"
  compose up -d --build
  assert_equal "the task after a build without changes" "$task" "$(compose ps -q)"
}

tags() { on_machine "$SKEP_BUILDER" images | awk 'NR > 1 { print $1 }' | sed 's,^localhost/,,; s/:latest$//' | sort; }

check_project() { # NAME BASE ARCHITECTURE…
  local project=$builder-$1 architectures=("${@:3}") began=$SECONDS it before
  local dir=$swarm_dir/$project
  mkdir "$dir"
  cp /bin/busybox "$dir"
  cat >"$dir/Dockerfile" <<END
FROM $2
ARG TARGETARCH
COPY busybox /busybox
COPY page-\${TARGETARCH:-$native} /page
CMD ["/busybox", "sleep", "1000"]
END
  jq -n '{services: {web: {stop_signal: "KILL", build: {context: ".", platforms: $ARGS.positional}}}}' \
    --args "${architectures[@]/#/linux/}" >"$dir/compose.yaml"
  for it in "${architectures[@]}"; do echo "$project on $it" >"$dir/page-$it"; done
  before=$(tags)
  deploy_twice
  for it in "${architectures[@]}"; do
    echo "$project changed on $it" >"$dir/page-$it"
    deploy_twice
  done
  [ "$2" = scratch ] ||
    assert_equal "the base layers" "$(for it in "${architectures[@]}"; do echo "$it $it"; done)" "$(file_in_image base)"
  assert_equal "the builder's new tags" "$project-web" \
    "$(comm -13 <(echo "$before") <(tags) | grep -v -e '^<' -e "^$REGISTRY/base")"
  compose down
  say "$project: ok, $((SECONDS - began)) s"
}

# Builds a chain of three images, in which each platform must start from the same platform.
# The bases are named after the local registry, because the engine may look them up there first.
check_chain() {
  local project=$builder-chain architectures=("$native" "$foreign")
  local common="context: ., platforms: [linux/$native, linux/$foreign], dockerfile_inline"
  mkdir "$swarm_dir/$project"
  cat >"$swarm_dir/$project/compose.yaml" <<END
services:
  first: {image: "$REGISTRY/first", build: {$common: "FROM $REGISTRY/base:1\nCMD first"}}
  second: {image: "$REGISTRY/second", depends_on: [first], build: {$common: "FROM $REGISTRY/first\nCMD second"}}
  web: {depends_on: [second], build: {$common: "ARG BASE=$REGISTRY/second\nFROM \$\$BASE\nCMD web"}}
END
  compose build
  assert_equal "the base layers" "$native $native"$'\n'"$foreign $foreign" "$(file_in_image base)"
  compose build
  assert_equal "unchanged images" 3 "$(grep -c '^Image .* is up to date' "$results/$project.log")"
  sed -i 's/CMD web/CMD changed/' "$swarm_dir/$project/compose.yaml"
  compose build web
  assert_equal "the base layers of web alone" "$native $native"$'\n'"$foreign $foreign" "$(file_in_image base)"
  say "$project: ok"
}

start_nodes 1
# shellcheck disable=SC2119 # The swarm has no other nodes.
swarm_init
export SKEP_HOST=unix://$swarm_dir/1/exec/skep.sock
export DOCKER_HOST=unix://$swarm_dir/engine/docker.sock DOCKER_CONFIG=$swarm_dir/client
export CONTAINERS_CONF=$swarm_dir/containers.conf CONTAINERS_STORAGE_CONF=$swarm_dir/storage.conf
export CONTAINERS_REGISTRIES_CONF=$swarm_dir/registries.conf
mkdir -p "$DOCKER_CONFIG/cli-plugins"
echo '{}' >"$DOCKER_CONFIG/config.json"
ln -s "$tools/docker-buildx/bin/docker-buildx" "$DOCKER_CONFIG/cli-plugins"
printf '%s\n' '[engine]' "tmp_dir = '$swarm_dir/store/tmp'" "lock_type = 'file'" "events_logger = 'none'" >"$CONTAINERS_CONF"
printf '%s\n' '[storage]' "driver = 'vfs'" "graphroot = '$swarm_dir/store/graph'" "runroot = '$swarm_dir/store/run'" \
  >"$CONTAINERS_STORAGE_CONF"
printf '%s\n' '[[registry]]' "location = '$REGISTRY'" 'insecure = true' >"$CONTAINERS_REGISTRIES_CONF"
registry_start "$swarm_dir/registry" "$REGISTRY" nsenter "--net=/run/netns/${swarm_ns}1"
push_base >/dev/null

for builder; do
  start_builder
  check_project one scratch "$native"
  if [ "$builder" != legacy ]; then
    check_project two scratch "$native" "$foreign"
    check_project base "$REGISTRY/base:1" "$native" "$foreign"
    check_chain
  fi
  engine_stop
  rm -rf "${swarm_dir:?}"/{engine,store}
done
