# Runs the Compose module for one state: in check mode, for real, and then both again.
- name: "{{ item.state }} with the message {{ item.message }}"
  community.docker.docker_compose_v2:
    project_src: "{{ playbook_dir }}"
    files: [shop.yaml]
    state: "{{ item.state }}"
    remove_volumes: "{{ item.state == 'absent' }}"
  environment: {MESSAGE: "{{ item.message }}"}
  check_mode: "{{ is_check }}"
  loop: [true, false, true, false]
  loop_control: {loop_var: is_check}
  register: runs
- name: Only the first two runs are changes, unless each one restarts the project
  ansible.builtin.assert:
    quiet: true
    that:
      - runs.results | map(attribute='changed') | list == [true, true, restarts, restarts]
      - expected in runs.results[0].actions
      - expected in runs.results[1].actions
  vars:
    restarts: "{{ item.state == 'restarted' }}"
    expected: {what: container, id: shop-web-1, status: "{{ item.action }}"}
