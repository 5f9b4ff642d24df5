# shellcheck shell=bash
# Helpers for tests that involve a released binary. Source this after tests/lib/tools.sh.

# Waits up to a minute for a command to succeed.   usage: wait_for DESCRIPTION COMMAND…
wait_for() {
  local description=$1 deadline=$((SECONDS + 60))
  shift
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || die "timed out waiting for $description"
    sleep 0.2
  done
}

# Packs the directory ROOT as ROOT.tar, in the format of `docker save`.
#   usage: pack_image ROOT NAME:TAG CONFIG_JSON ARCHITECTURE
pack_image() {
  local parts=$1.parts digest
  mkdir "$parts"
  tar -C "$1" -cf "$parts/layer.tar" .
  digest=$(sha256sum <"$parts/layer.tar")
  jq -n --argjson config "$3" --arg architecture "$4" --arg layer "sha256:${digest%% *}" \
    '{os: "linux", $architecture, $config, rootfs: {type: "layers", diff_ids: [$layer]}}' >"$parts/config.json"
  jq -n --arg name "$2" '[{Config: "config.json", RepoTags: [$name], Layers: ["layer.tar"]}]' >"$parts/manifest.json"
  tar -C "$parts" -cf "$1.tar" manifest.json config.json layer.tar
}
