# Two daemons of the file /skep in an emulated machine, as on two boards. Sourced by tests/lib/machine-init.sh;
# ends with "all proved", or with what is wrong.

$ip link add br0 type bridge
$ip addr add 10.9.1.1/24 dev br0
$ip link set br0 up
$ip netns add two
$ip link add port2 type veth peer name eth0 netns two
$ip link set port2 master br0 up
$ip -n two addr add 10.9.1.2/24 dev eth0
$ip -n two link set lo up
$ip -n two link set eth0 up
$ip -n two route add default via 10.9.1.1

# A board may believe any year, and time in 32 bits would end the daemon in 2038.
date -s '2040-01-01 00:00' >/dev/null
skep daemon >/tmp/first.log 2>&1 &
daemon=$!
# The first start makes the emulated kernel load thirty modules, which takes about a minute.
within 180 skep -H unix:///run/skep/skep.sock version || failed "the daemon does not answer"
skep init --advertise-addr 10.9.1.1 >/dev/null || failed "init"
skep service create --quiet --detach --name web --publish 80:80 skep/hello || failed "service create"
within 120 runs web || failed "no image was unpacked and run"
echo "an image is unpacked and runs"

skep stack deploy --detach --compose-file - probed >/dev/null <<'YAML' || failed "stack deploy"
services:
  web:
    image: skep/hello
    healthcheck: {test: [CMD, /skep, --version], interval: 1s}
YAML
within 120 runs probed_web || failed "no health probe succeeded"
! grep 'with runc exec' /tmp/first.log || failed "the health probe fell back to runc exec"
skep stack rm probed >/dev/null || failed "stack rm"
echo "a health probe runs without runc"

kill -9 $daemon
# The data root stays locked until the process has exited.
wait $daemon
skep daemon >/tmp/again.log 2>&1 &
within 60 runs web || failed "the log was not recovered after a kill"
echo "the log is recovered after a kill"

nsenter --net=/run/netns/two skep daemon --data-root /var/two --exec-root /run/two >/tmp/two.log 2>&1 &
within 60 skep -H unix:///run/two/skep.sock version || failed "the second daemon does not answer"
skep -H unix:///run/two/skep.sock join --token "$(skep join-token -q worker)" 10.9.1.1 || failed "join"
within 60 ready 2 || failed "two nodes are not ready"
echo "two daemons speak by TLS"

within 60 wget -qO- http://10.9.1.1/ || failed "the published port does not answer"
echo "all proved"
