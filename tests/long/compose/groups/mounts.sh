# shellcheck shell=bash disable=SC2016
# Volumes, binds, secrets, configs and `cp`.
export TOKEN=token
mkdir files
echo host >files/file
ln -s file files/link
chown 1000:29 files/file
chmod 640 files/file
echo old >app.conf
echo first >password
chmod 600 password
printf '#!/bin/sh\necho script ran\n' >script
chmod 755 script
mode_of() { compose exec -T app stat -c '%a %u:%g' "$@"; }

step compose up -d
check volume_copy seeded inside app 'cat /seed/file'
check volume_owner '750 1000:1000' mode_of /seed
check nocopy '0;755 0' inside reader 'ls /seed | wc -l; stat -c "%a %u" /seed'
step inside app 'echo shared >/seed/new; echo container >/files/new'
check shared_volume shared inside reader 'cat /shared/new'
check read_only_volume '*Read-only*[exit 1]' inside reader 'touch /shared/x 2>&1'
check bind_write container cat files/new
check bind_owner '640 1000:29' mode_of /files/file
check read_only_bind '*Read-only*[exit 1]' inside app 'touch /readonly/x 2>&1'
check missing_bind 'directory 755' stat -c '%F %a' missing
check tmpfs_modes '*;700 1000:0' mode_of /scratch /sized
check tmpfs_options '*noexec*' inside app 'grep -E " /(scratch|sized) " /proc/mounts | cut -d" " -f2-4 | sort'
check secret_contents 'first;token' inside app 'cat /run/secrets/password /etc/token'
check secret_file_mode '600 0:0' mode_of /run/secrets/password
check secret_mode '440 1000:29' mode_of /etc/token
check inline_config project=mounts inside app 'cat /inline'
check config_mode '444 0:0' mode_of /inline
check executable_config 'script ran' compose exec -T app /bin/script

check cp_in 0 status compose cp files/file app:/tmp/copy
check cp_in_owner '640 *' mode_of /tmp/copy
step compose cp files app:/tmp
check cp_directory 'file;link;new;file' inside app 'ls /tmp/files; readlink /tmp/files/link'
step compose cp files/. app:/seed
check cp_contents_to_volume host inside reader 'cat /shared/link'
step compose cp -L files/link app:/tmp/followed
check cp_follow_link 'regular file' inside app 'stat -c %F /tmp/followed'
step compose cp app:/tmp/files out
check cp_out '640 0 5' stat -c '%a %u %s' out/file
list_archive() { compose cp app:/tmp/files - | tar -t | sort; }
check cp_to_stdout 'files/;*' list_archive
tar -cf in.tar app.conf
step compose cp - app:/tmp <in.tar
check cp_from_stdin old inside app 'cat /tmp/app.conf'
check cp_missing 1 status compose cp app:/absent .
check cp_read_only 1 status compose cp app.conf app:/readonly

sed -i s/old/new/ app.conf
echo second >password
step compose restart app
check replaced_bind_after_restart new inside app 'cat /etc/app.conf'
check edited_secret_after_restart second inside app 'cat /run/secrets/password'
step compose up -d
check edited_secret_after_up second inside app 'cat /run/secrets/password'
step compose stop app
check cp_from_stopped 0 status compose cp app:/seed/new stopped
