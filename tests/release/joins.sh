# One board that joins the swarm of `token`, and stays. Sourced by tests/lib/machine-init.sh.

modprobe -a virtio_pci virtio_net
$ip addr add 10.9.1.9/24 dev eth0
$ip link set eth0 up
$ip route add default via 10.9.1.254
# `skep upgrade` restarts only a daemon with this log.
mkdir -p /run/skep
ln -s /run/skep/daemon.log /tmp/daemon.log
skep daemon --insecure-registry 10.9.1.1:5000 >/tmp/daemon.log 2>&1 &
within 60 skep -H unix:///run/skep/skep.sock version || failed "the daemon does not answer"
skep join --token "$token" 10.9.1.1 || failed "join"
sleep 3600
