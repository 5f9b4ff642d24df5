#!/bin/bash
# Runs in the virtual machine of `tests/vm.sh --storage`. Tests NFS and CIFS volumes against the
# kernel's NFS server and Samba, both on loopback.
set -eu
# shellcheck source=tests/vm/lib.sh
. /usr/local/lib/vmtest/lib.sh
password=hunter2

# writer SERVICE VOLUME [MOUNT_OPTIONS]: creates a service that writes the file SERVICE to the volume.
writer() {
  skep service create -d --no-resolve-image --name "$1" --mount "src=$2,dst=/data${3:+,$3}" box:1 \
    /busybox sh -c "trap exit TERM; echo written >/data/$1; /busybox sleep 1000 & wait"
}
reports() { skep service ps --no-trunc "$1" | grep -q "$2"; }
is_unmounted() { ! grep -q " /run/skep/volumes/" /proc/mounts; }

start_servers() {
  mkdir -p /srv/nfs /srv/smb /run/samba
  echo "127.0.0.1 localhost vm nas" >/etc/hosts
  modprobe -a nfsd nfsv4 cifs
  mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd
  exportfs -o rw,no_root_squash,no_subtree_check,fsid=0 127.0.0.1:/srv/nfs
  rpc.mountd -N 3
  rpc.nfsd -N 3 -H 127.0.0.1 --grace-time 10 --lease-time 10 2
  printf '%s\n' '[global]' 'interfaces = lo' 'bind interfaces only = yes' 'load printers = no' \
    '[share]' 'path = /srv/smb' 'read only = no' >/etc/samba/smb.conf
  printf '%s\n' $password $password | smbpasswd -s -a root
  smbd -D
}

start_servers
skep init
load_image

skep volume create -o type=nfs -o device=:/ -o o=addr=nas,nfsvers=4 nfs
writer nfs1 nfs
await "a task writes to NFS" grep -q written /srv/nfs/nfs1
grep -q seed /srv/nfs/seed
cifs=volume-opt=type=cifs,volume-opt=device=//nas/share
writer smb smb "$cifs,\"volume-opt=o=username=root,password=$password\""
await "a task writes to CIFS" grep -q written /srv/smb/smb
writer denied denied "$cifs,\"volume-opt=o=username=root,password=$password-wrong\""
await "a wrong password is reported" reports denied "check the credentials"
if { skep service ps --no-trunc denied && journalctl -u skep; } | grep $password; then exit 1; fi
skep service rm denied

# More tasks than the daemon prepares at once wait for a server that drops every packet.
nft 'add table ip hang; add chain ip hang in { type filter hook input priority 0; }; add rule ip hang in tcp dport 2049 drop'
writer nfs2 nfs
skep service scale -d nfs2=7
await "a hung server is reported" reports nfs2 "does not respond"
writer local local
await "other tasks start meanwhile" is_running local
timeout 20 skep volume ls
skep service rm nfs2
nft delete table ip hang
systemctl restart skep
writer nfs3 nfs
await "a task writes to NFS after the hang and a daemon restart" grep -q written /srv/nfs/nfs3
[ "$(grep -c " /run/skep/volumes/nfs " /proc/mounts)" = 1 ]

skep service rm nfs1 nfs3 smb local
await "unused volumes are unmounted" is_unmounted
await "the NFS volume is removed" skep volume rm nfs
await "the CIFS volume is removed" skep volume rm smb
grep -q written /srv/nfs/nfs1
grep -q written /srv/smb/smb
echo "VMTEST OK storage"
