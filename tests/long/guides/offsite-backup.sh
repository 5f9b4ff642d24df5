# shellcheck shell=bash disable=SC2154 # The files in lib/ set the shared variables.
# Tests offsite-backup.md with cron, and restic over SFTP. All three nodes are then replaced by a blank one.

backup_server=backup.example.net

count_snapshots() { as root@pi1 '. ./backup.env && restic snapshots --json --no-lock' | jq length; }

cron_job_ended() { as root@pi1 'grep -q "^snapshot .* saved" /var/log/nightly-backup.log && ! pgrep nightly-backup'; }

test_offsite_backup() {
  local password kept_files
  form_cluster
  deploy_shop
  password=$(as pi@pi1 'cat shop/password.txt')
  # The volume is on another node than the backup script, and has a standby.
  skep_on pi1 compose -p shop standby add --node pi3 >/dev/null
  # So is a bind of the project, which changes after it has left the project folder.
  as pi@pi1 'cat >shop/compose.override.yaml' <<<'services: {files: {image: "nginx:alpine", volumes: ["./my files:/files"]}}'
  as pi@pi1 'cd shop && sudo skep compose up --wait && sudo skep volume move "./my files" pi2'
  as root@pi2 'touch "/home/pi/shop/my files/moved"'
  new_machine $backup_server
  as root@$backup_server "useradd --create-home --user-group --password '*' offsite"
  start_sshd $backup_server
  allow_login root@pi1 offsite@$backup_server

  open_guide offsite-backup
  save_block root@pi1 /root/backup.env 'export RESTIC_REPOSITORY'
  run_block root@pi1 'restic init'
  kept_files=$(as root@pi1 'tar -c backup.env backup.password .ssh | base64')
  save_block root@pi1 /usr/local/sbin/nightly-backup '#!/bin/sh'
  run_block root@pi1 '/etc/cron.d'
  expect "the first run makes a snapshot" 1 count_snapshots

  # Only the backup that cron starts has this row.
  sql pi1 "INSERT INTO orders VALUES ('wax')"
  # An installation without the package is in /usr/local/bin, which is not in cron's PATH.
  as root@pi1 'install /dev/stdin /usr/local/bin/skep' <<<$'#!/bin/sh\ntouch /run/local-skep\nexec /usr/bin/skep "$@"'
  as root@pi1 'echo >/etc/crontab && cron'
  eventually "cron starts the job" yes as root@pi1 'test -e /var/log/nightly-backup.log && echo yes'
  as root@pi1 'rm /etc/cron.d/nightly-backup'
  wait_for "the cron job to end" cron_job_ended
  as root@pi1 'rm /usr/local/bin/skep /run/local-skep' || die "the cron job does not search /usr/local/bin"

  # The last snapshot must stay complete when the volume's node is down.
  remove_machine pi2
  eventually "pi2 is down" Down status_of pi1 pi2
  # shellcheck disable=SC2034 # printed reads it.
  ! output=$(as root@pi1 nightly-backup 2>&1) || die "the script does not report a node that is down"
  printed 'pi2, which is down'

  remove_machine pi1
  remove_machine pi3
  new_pi pi1
  as root@pi1 'base64 -d | tar -x' <<<"$kept_files"
  open_guide offsite-backup
  run_block root@pi1 'restic restore'
  run_block root@pi1 'compose restore'
  eventually "the database has the rows of the last backup" 'honey wax' orders pi1
  expect "the secret is restored" "$password" skep_on pi1 compose -p shop exec -T db cat /run/secrets/password
  eventually "the site responds" 'Welcome to nginx!' fetch "http://${addresses[pi1]}:8000/"
  as pi@pi1 'cd shop && sudo skep compose up --wait' || die "the restored project cannot be deployed"
  expect "the bind has its last file" moved as pi@pi1 'ls "shop/my files"'

  new_pi pi2
  output=$(skep_on pi1 join-token manager) join_as_printed pi2
  skep_on pi1 compose -p shop standby add
  expect "a new node can be the standby" 'pi2 Current' standby_of pi1
  skep_on pi1 check --cluster || die "the restored cluster fails its check"
}
