# Builds a cluster of three nodes and deploys to it. A second run must change nothing.
- hosts: localhost
  gather_facts: false
  module_defaults:
    group/community.docker.docker:
      docker_host: unix://{{ cluster_dir }}/1/exec/skep.sock
  tasks:
    - community.docker.docker_swarm:
        state: present
        advertise_addr: 10.9.1.1
        task_history_retention_limit: 3
        snapshot_interval: 5000
        labels: {site: test}
    - community.docker.docker_swarm_info:
      register: swarm
    - community.docker.docker_swarm:
        docker_host: unix://{{ cluster_dir }}/{{ item }}/exec/skep.sock
        state: join
        advertise_addr: 10.9.1.{{ item }}
        remote_addrs: [10.9.1.1:2377]
        join_token: "{{ swarm.swarm_facts.JoinTokens.Worker }}"
      loop: [2, 3]
    - community.docker.docker_image_load:
        docker_host: unix://{{ cluster_dir }}/{{ item }}/exec/skep.sock
        path: "{{ cluster_dir }}/images/web.tar"
      loop: [1, 2, 3]
      # The module always reports a change.
      changed_when: false
    - community.docker.docker_node_info:
      register: nodes
      until: nodes.nodes | selectattr('Status.State', 'eq', 'ready') | length == 3
      retries: 30
      delay: 1
    - community.docker.docker_node:
        hostname: pi2
        labels: {disk: ssd}
    - community.docker.docker_network:
        name: backend
        driver: overlay
        labels: {tier: back}
    - community.docker.docker_volume:
        name: cache
    - community.docker.docker_secret:
        name: password
        data: example
    - community.docker.docker_config:
        name: settings
        data: "a = 1"
    - community.docker.docker_swarm_service:
        name: site
        image: web:1
        replicas: 2
        env: {MESSAGE: from-ansible}
        labels: {tier: front}
        networks: [backend]
        publish: [{published_port: 8081, target_port: 80}]
        secrets: [{secret_name: password}]
        configs: [{config_name: settings, filename: /etc/settings}]
        mounts: [{type: tmpfs, target: /tmp, source: ""}]
        limits: {memory: 64M, cpus: 0.5}
        placement:
          constraints: [node.labels.disk == ssd]
        healthcheck: {test: [CMD, "true"], interval: 1s}
        restart_config: {condition: on-failure, delay: 1s, max_attempts: 3, window: 0s}
        update_config: {parallelism: 1, delay: 5us, order: start-first}
        logging: {driver: journald}
    - community.docker.docker_stack:
        docker_cli: "{{ docker_client }}"
        name: app
        resolve_image: never
        compose: ["{{ playbook_dir }}/stack.yaml"]
