# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# Prometheus discovers nodes, services and tasks through the API, and scrapes each node.

METRICS_PORT=9323

stage_prometheus() {
  need_prometheus
  local work=$swarm_dir/prometheus n
  mkdir "$work"
  on 1 network create -d overlay monitored >/dev/null
  on 1 service create --quiet --no-resolve-image --name web --replicas 3 --network monitored -p 8080:80 web:1 >/dev/null
  for n in 1 2 3; do
    on_switch curl -sf "http://10.9.1.$n:$METRICS_PORT/metrics" >"$work/metrics"
    grep -q '^skep_' "$work/metrics" || die "pi$n has no metrics"
    promtool check metrics <"$work/metrics"
  done

  sed "s|@HOST@|$(host_of 1)|; s|@PORT@|$METRICS_PORT|" tests/long/clients/prometheus.yml >"$work/prometheus.yml"
  nsenter "--net=/run/netns/${swarm_ns}b" prometheus --config.file "$work/prometheus.yml" --log.level warn \
    --storage.tsdb.path "$work/data" --web.listen-address 127.0.0.1:9090 &
  # shellcheck disable=SC2064 # The process ID is known now.
  trap "kill $!; wait $!" EXIT

  eventually '^pi1 pi2 pi3$' query 'up{job="nodes"} == 1' .metric.node
  eventually '^web$' query 'up{job="services", network="ingress", instance=~".+:8080"}' .metric.service
  eventually '^1 2 3$' query 'count by (slot) (up{job="tasks", service="web"})' .metric.slot
  eventually '^3$' query 'skep_service_replicas_running{service="web"}' '.value[1]'
  eventually '^3$' query 'count(skep_task_memory_bytes{service="web"} > 0)' '.value[1]'
  on 1 service scale --detach web=2 >/dev/null
  eventually '^2$' query 'skep_service_replicas_running{service="web"}' '.value[1]'
  eventually '^2$' query 'count(count by (slot) (up{job="tasks"}))' '.value[1]'
  expect '^$' query 'prometheus_sd_refresh_failures_total > 0' .metric.mechanism
}

# Prints one field of each result, sorted, on one line.   usage: query PROMQL JQ_PATH
query() {
  on_switch curl -sf http://127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" |
    jq -r "[.data.result[] | $2] | sort | join(\" \")"
}
