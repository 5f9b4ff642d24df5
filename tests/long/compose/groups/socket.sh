# shellcheck shell=bash disable=SC2016
# What a reverse proxy sees through a mounted Docker socket.
curl='curl -sSfgN --unix-socket /var/run/docker.sock'
api() { json "$2" inside proxy "$curl 'http://localhost$1'"; }
sites='/containers/json?filters={"label":["test.role=site"]}'
inspect() { api "/containers/$(compose ps -q "$1" | sed -n 1p)/json" "$2"; }
fetch_sites() {
  inside proxy "for ip in $(api "$sites" '.[].NetworkSettings.Networks[].IPAddress' | xargs); do curl -sSm 5 \$ip; done"
}

step compose up -d
eventually containers 'named proxy site site site' \
  api /containers/json 'map(.Labels["com.docker.compose.service"]) | sort | join(" ")'
check project_filter 5 api '/containers/json?filters={"label":["com.docker.compose.project=socket"]}' length
eventually addresses 'app;app;app' fetch_sites
check replica_numbers '1;2;3' sorted api "$sites" '.[].Labels["com.docker.compose.container-number"]'
check oneoff_label False inspect named '.Config.Labels["com.docker.compose.oneoff"]'
check labels '*test.image*test.rule*' inspect named '.Config.Labels | with_entries(select(.key | startswith("test")))'
check expose '{"80/tcp":{}}' inspect site .Config.ExposedPorts
check exposed_ports '*80/tcp*9000/tcp*' inspect named .Config.ExposedPorts
check network_ports '["80/tcp"]' inspect site '.NetworkSettings.Ports | keys'
check published_port 8083 inspect named '.NetworkSettings.Ports["80/tcp"][0].HostPort'
check listed_ports '[80]' api "$sites" '[.[].Ports[].PrivatePort] | unique'
check networks '["socket_default"]' inspect named '.NetworkSettings.Networks | keys'
check image '*/settings:1' inspect named .Config.Image
check id_format true inspect named '.Id | test("^[0-9a-f]{64}$")'
check container_name '/blog;running' api /containers/blog/json '.Name, .State.Status'
check inspect_self running json .State.Status inside proxy "$curl http://localhost/containers/\$HOSTNAME/json"
step compose exec -d proxy sh -c "$curl -D /tmp/headers http://localhost/events >/tmp/events"
eventually subscribed 200 matching '\b200\b' inside proxy 'head -n 1 /tmp/headers'
step compose stop site
eventually stopped_are_hidden 0 api "$sites" length
step compose start site
eventually events 'die;die;die;start;start;start' sorted json \
  'select(.Actor.Attributes["test.role"] == "site") | .Action | select(. == "die" or . == "start")' \
  inside proxy 'cat /tmp/events'
check write_through_read_only_mount 0 status inside proxy "$curl -X POST http://localhost/containers/blog/restart"
