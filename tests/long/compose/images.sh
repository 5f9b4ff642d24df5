# shellcheck shell=bash disable=SC2154 # tests/long/compose/run.sh sets the variables.
# Builds the test images from busybox and pushes them to the local registry.

# usage: push_image NAME:TAG CONFIG_JSON [PROGRAM…]
push_image() {
  local root applet
  root=$(mktemp -d "$swarm_dir/image.XXXXXX")/root
  mkdir -p "$root"/{bin,etc,home/app,seed,tmp,www/cgi-bin}
  if [ $# -gt 2 ]; then install_programs "$root" "${@:3}"; else cp /bin/busybox "$root/bin"; fi
  for applet in cat echo env false id ls pwd sh sleep stat test touch true tty wget awk cut df grep head \
    hostname httpd ip md5sum mkdir nc netstat nslookup ping ps readlink rm sed seq sort stty timeout tr wc; do
    ln -sf busybox "$root/bin/$applet"
  done
  install "$top/tests/long/compose/image/serve.sh" "$root/bin/serve"
  install "$top/tests/long/compose/image/client.sh" "$root/www/cgi-bin/client"
  install "$top/tests/long/compose/image/server.sh" "$root/www/cgi-bin/server"
  [ "$1" != router:1 ] || install_iptables "$root"
  printf '%s\n' root:x:0:0::/root:/bin/sh app:x:1000:1000::/home/app:/bin/sh >"$root/etc/passwd"
  printf '%s\n' root:x:0: app:x:1000: audio:x:29:app video:x:44: >"$root/etc/group"
  echo seeded >"$root/seed/file"
  chown -R 1000:1000 "$root/seed"
  chmod 750 "$root/seed"
  chmod 1777 "$root/tmp"
  pack_image "$root" "$1" "$(jq '{Cmd: ["serve"], Env: ["PATH=/bin:/usr/bin", "FROM_IMAGE=1"]} + .' <<<"$2")" \
    "$(dpkg --print-architecture)"
  registry_push "docker-archive:$root.tar" "$REGISTRY/$1" on_switch
}

push_images() {
  push_image app:1 '{}'
  push_image lowercase:1 '{"user": "app", "workingDir": "/www"}'
  push_image settings:1 '{"Entrypoint": ["env", "ENTRYPOINT=image"], "StopSignal": "SIGUSR1",
    "Volumes": {"/data": {}}, "ExposedPorts": {"9000/tcp": {}}, "Labels": {"test.image": "yes"}}'
  push_image checked:1 '{"Healthcheck": {"Test": ["CMD", "true"], "Interval": 1000000000}}'
  push_image curl:1 '{}' /usr/bin/curl
  push_image router:1 '{}' /usr/bin/curl
}
