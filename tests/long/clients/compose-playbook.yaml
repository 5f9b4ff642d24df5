# Takes a project through the states of the Compose module, with skep as its CLI.
- hosts: localhost
  gather_facts: false
  vars:
    project: &project
      docker_cli: "{{ skep }}"
      docker_host: unix://{{ cluster_dir }}/1/exec/skep.sock
      project_name: shop
  module_defaults:
    community.docker.docker_compose_v2: *project
    community.docker.docker_compose_v2_pull: *project
  tasks:
    - ansible.builtin.include_tasks: compose-step.yaml
      loop:
        - {state: stopped, message: one, action: Creating}
        - {state: present, message: one, action: Starting}
        - {state: present, message: two, action: Recreate}
        - {state: restarted, message: two, action: Restarting}
        - {state: stopped, message: two, action: Stopping}
        - {state: absent, message: two, action: Removing}
    - name: A loaded image needs no pull
      community.docker.docker_compose_v2_pull:
        definition: {services: {web: {image: "web:1"}}}
        policy: missing
      register: pulled
      failed_when: pulled is failed or pulled is changed
    - name: An error reaches the result
      community.docker.docker_compose_v2:
        definition: {services: {web: {image: "absent:1", pull_policy: never}}}
      register: refused
      failed_when: "'General error: ' not in refused.msg or 'no node has the image' not in refused.msg"
