# prometheus.sh fills in the manager's socket and the metrics port. Only the nodes serve metrics;
# the other two jobs test the discovery.
global:
  scrape_interval: 1s
scrape_configs:
  - job_name: prometheus
    static_configs:
      - targets: [127.0.0.1:9090]
  - job_name: nodes
    dockerswarm_sd_configs:
      - {host: "@HOST@", role: nodes, port: @PORT@, refresh_interval: 1s}
    relabel_configs:
      - {source_labels: [__meta_dockerswarm_node_hostname], target_label: node}
  - job_name: services
    dockerswarm_sd_configs:
      - {host: "@HOST@", role: services, refresh_interval: 1s}
    relabel_configs:
      - {source_labels: [__meta_dockerswarm_service_name], target_label: service}
      - {source_labels: [__meta_dockerswarm_network_name], target_label: network}
  - job_name: tasks
    dockerswarm_sd_configs:
      - {host: "@HOST@", role: tasks, refresh_interval: 1s}
    relabel_configs:
      - {source_labels: [__meta_dockerswarm_task_desired_state], regex: running, action: keep}
      - {source_labels: [__meta_dockerswarm_service_name], target_label: service}
      - {source_labels: [__meta_dockerswarm_task_slot], target_label: slot}
