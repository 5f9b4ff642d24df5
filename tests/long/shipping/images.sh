# shellcheck shell=bash disable=SC2154 # Other files set the variables.
# Builds the layers of run.sh from Debian's packages and with Go, in target/long/shipping/.

layer_dir=$top/target/long/shipping

# Unpacks the oldest or the newest version of packages.   usage: unpack_packages ROOT head|tail PACKAGE…
unpack_packages() (
  mkdir -p "$1.debs" && cd "$1.debs" || exit
  for package in "${@:3}"; do
    version=$(apt-cache madison "$package" | awk '$NF == "Packages" { print $3 }' | sort -V | "$2" -n 1)
    apt-get download -qq "$package=$version" 2>/dev/null || not_run "cannot fetch $package"
  done
  for file in *.deb; do dpkg-deb -x "$file" "$1"; done
  cd / && rm -r "$1.debs"
)

# usage: pack_layer NAME ROOT TIME
pack_layer() { tar -C "$2" --sort=name --numeric-owner --mtime="@$3" -cf "$layer_dir/$1.tar" .; }

build_base_layers() {
  local root=$layer_dir/root end postgres ssl
  postgres=$(apt-cache depends postgresql | grep -om 1 'postgresql-[0-9][0-9]*')
  ssl=$(apt-cache depends openssl | grep -om 1 'libssl[0-9a-z]*')
  for end in head tail; do
    unpack_packages "$root" "$end" libc6 "$ssl" "$postgres" perl-base coreutils bash
    install_programs "$root/opt" /bin/bash
    pack_layer "base-$end" "$root" "$RANDOM"
    rm -r "$root"
  done
}

build_python_layers() {
  local root=$layer_dir/root file
  unpack_packages "$root" tail python3-{django,numpy,scipy,sympy}
  pack_layer python-1 "$root" 1000000
  file=$(find "$root" -path '*/django/http/response.py')
  echo '# One more line.' >>"$file"
  pack_layer python-new-times "$root" 2000000
  echo '# And another.' >>"$file"
  pack_layer python-same-times "$root" 2000000
  rm -r "$root"
}

build_go_layers() {
  local root=$layer_dir/root n
  need_conda go go-nocgo go
  mkdir -p "$root/app"
  for n in 1 2; do
    {
      printf 'package main\nimport ("log"; "net/http"; _ "net/http/pprof"; _ "net/rpc"; _ "expvar")\nfunc main() {\n'
      [ $n = 1 ] || echo 'log.Printf("listening on %d", 80)'
      printf 'log.Fatal(http.ListenAndServe(":80", nil))\n}\n'
    } >"$layer_dir/main.go"
    GOCACHE=$layer_dir/go-cache "$tools/go/bin/go" build -o "$root/app/server" "$layer_dir/main.go"
    pack_layer "go-$n" "$root" "$n"
  done
  rm -r "$root" "$layer_dir/go-cache"
}

# Needs the network. The layers are kept for the next run.
build_layers() {
  [ ! -e "$layer_dir/complete" ] || return 0
  rm -rf "$layer_dir" && mkdir -p "$layer_dir"
  apt_lists
  build_base_layers
  build_python_layers
  build_go_layers
  touch "$layer_dir/complete"
}

# Writes $swarm_dir/VERSION.tar, whose top layer has the file /version.   usage: write_image VERSION LAYER…
write_image() {
  local parts=$swarm_dir/parts name files=() digests
  mkdir -p "$parts/top" "$parts/blobs/sha256"
  echo "$1" >"$parts/top/version"
  tar -C "$parts/top" -cf "$parts/top.tar" .
  for name in "${@:2}" ''; do
    name=${name:+$layer_dir/$name.tar} name=${name:-$parts/top.tar}
    files+=("blobs/sha256/$(sha256sum "$name" | cut -c -64)")
    ln -s "$name" "$parts/${files[-1]}"
  done
  digests=$(printf '%s\n' "${files[@]##*/}" | jq -Rn '[inputs | "sha256:" + .]')
  jq -n --arg architecture "$architecture" --argjson digests "$digests" '{os: "linux", $architecture,
    config: {Cmd: ["/opt/bin/busybox", "httpd", "-f", "-h", "/"], StopSignal: "SIGKILL"},
    rootfs: {type: "layers", diff_ids: $digests}}' >"$parts/config.json"
  jq -n '[{Config: "config.json", RepoTags: ["shop:latest"], Layers: $ARGS.positional}]' \
    --args "${files[@]}" >"$parts/manifest.json"
  tar -C "$parts" --dereference -cf "$swarm_dir/$1.tar" blobs config.json manifest.json
  rm -r "$parts"
}
