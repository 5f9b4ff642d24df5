# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests remote-deploy.md through sshd, from a laptop and from a CI runner. Both build with Buildah, as root.

# Starts a machine that has skep, a builder and the empty directory `site`.   usage: new_builder MACHINE
new_builder() {
  new_machine "$1"
  as "root@$1" 'bash -e' >/dev/null <<SCRIPT
sh /home/pi/install.sh /home/pi
printf '[[registry]]\nprefix = "docker.io"\nlocation = "$mirror"\ninsecure = true\n' >/etc/containers/registries.conf
printf '[storage]\ndriver = "vfs"\ngraphroot = "/srv/disk/images"\nrunroot = "/run/images"\n' >/etc/containers/storage.conf
mkdir site
echo 'export SKEP_BUILDER=buildah; cd site' >.session
SCRIPT
}

# Starts such a machine with the guide's project.
new_client() {
  new_builder "$1"
  save_block "root@$1" site/Dockerfile 'COPY index.html'
  save_block "root@$1" site/compose.yaml 'build: .'
}

write_page() { as "root@$1" "echo $2 >site/index.html"; }

# Prints the distinct pages of the three replicas.
served_pages() {
  local slot
  for slot in 1 2 3; do skep_on pi1 exec "site-web-$slot" wget -q -O - http://127.0.0.1/; done | sort -u
}

test_remote_deploy() {
  local secrets
  form_cluster
  start_sshd pi1
  open_guide remote-deploy
  run_block pi@pi1 'groupadd'

  new_client laptop
  allow_login root@laptop pi@pi1
  run_block root@laptop 'export SKEP_HOST'
  write_page laptop first
  run_block root@laptop 'curl http://pi1'
  printed '^first$'
  write_page laptop second
  run_block root@laptop 'curl http://pi1'
  expect "all replicas have the second build" second served_pages
  run_block root@laptop 'service rollback'
  expect "the rollback returns to the first build" first served_pages

  run_block root@laptop 'ssh-keygen'
  new_client ci
  # shellcheck disable=SC2016 # The laptop's shell expands the command.
  secrets=$(as root@laptop 'printf "export DEPLOY_KEY=%q KNOWN_HOSTS=%q\n" "$(<ci-key)" "$(<ci-known-hosts)"')
  as root@ci 'cat >>.session' <<<"$secrets"
  write_page ci third
  run_block root@ci 'DEPLOY_KEY'
  expect "all replicas have the build from CI" third served_pages
  expect "the key opens no shell" '' as root@ci 'ssh pi@pi1 echo shell </dev/null'

  # This nginx listens on no port, so its health check fails.
  as root@ci 'echo "user root; daemon off; pid /tmp/pid; events {}" >site/nginx.conf &&
    sed -i "s|^COPY .*|COPY nginx.conf /etc/nginx/|" site/Dockerfile'
  ! try_block root@ci 'DEPLOY_KEY' || die "an unhealthy release does not fail the job: $output"
  printed 'rolled back|rollback completed'
  eventually "an unhealthy release is rolled back" third served_pages
}
