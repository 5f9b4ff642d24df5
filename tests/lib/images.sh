# shellcheck shell=bash
# Builds images from this machine's programs.

# Packs the directory ROOT as ROOT.tar, in the format of `docker save`. CREATED sets its creation time,
# and BASE_LAYER names a tar file that becomes the layer below ROOT.
#   usage: pack_image ROOT NAME:TAG CONFIG_JSON ARCHITECTURE
pack_image() {
  local parts=$1.parts layers=(${BASE_LAYER:+base.tar} layer.tar) digests
  mkdir "$parts"
  [ -z "${BASE_LAYER:-}" ] || cp "$BASE_LAYER" "$parts/base.tar"
  tar -C "$1" -cf "$parts/layer.tar" .
  digests=$(cd "$parts" && sha256sum "${layers[@]}" | jq -Rn '[inputs | "sha256:" + .[:64]]')
  jq -n --argjson config "$3" --arg architecture "$4" --argjson digests "$digests" \
    '{os: "linux", $architecture, $config, rootfs: {type: "layers", diff_ids: $digests}}
      + if env.CREATED then {created: env.CREATED} else {} end' >"$parts/config.json"
  jq -n --arg name "$2" '[{Config: "config.json", RepoTags: [$name], Layers: $ARGS.positional}]' \
    --args "${layers[@]}" >"$parts/manifest.json"
  tar -C "$parts" -cf "$1.tar" manifest.json config.json "${layers[@]}"
}

# Copies busybox and programs with their libraries.   usage: install_programs ROOT PROGRAM…
install_programs() {
  local root=$1 file
  shift
  for file in /bin/busybox "$@" $(ldd "$@" | grep -o '[[:space:]]/[^ ]*' | sort -u); do
    install -D "$file" "$root$file"
  done
  for file in sh cat httpd sleep timeout wget; do ln -s busybox "$root/bin/$file"; done
}

# Copies iptables with the extensions that it loads at run time.   usage: install_iptables ROOT
install_iptables() {
  local program=/usr/sbin/xtables-nft-multi file
  for file in /usr/lib/*/xtables/*.so $(ldd $program | grep -o '[[:space:]]/[^ ]*'); do
    install -D "$file" "$1$file"
  done
  install -D $program "$1/bin/iptables"
}

# Writes an image of a static busybox, in the format of `docker save`.
#   usage: busybox_archive FILE NAME:TAG [BUSYBOX [ARCHITECTURE]]
busybox_archive() {
  local stage applet architecture=${4:-$(dpkg --print-architecture 2>/dev/null || echo amd64)}
  stage=$(mktemp -d "${TMPDIR:-/tmp}/skepimage.XXXXXX")
  mkdir -p "$stage"/root/{bin,etc,tmp,www}
  cp "${3:-/bin/busybox}" "$stage/root/bin/busybox"
  for applet in sh sleep httpd cat echo yes head tr dd; do ln -s busybox "$stage/root/bin/$applet"; done
  echo 'root:x:0:0:root:/:/bin/sh' >"$stage/root/etc/passwd"
  CREATED=2020-01-01T00:00:00Z pack_image "$stage/root" "$2" '{"Cmd": ["sh"], "Env": ["PATH=/bin"]}' \
    "${architecture/armhf/arm}"
  mv "$stage/root.tar" "$1"
  rm -rf "$stage"
}
