# shellcheck shell=bash disable=SC2154 # nodes.sh sets the swarm_ variables.
# The checks of the Python SDK and of Ansible's community.docker.

stage_sdk() {
  need_client sdk
  timeout 300 python tests/long/clients/sdk.py "$(host_of 1)" "$(host_of 2)"
}

# Ansible builds the cluster from nodes that are in no swarm.
stage_ansible() {
  need_client ansible
  swarm_reset
  expect 'changed=[1-9][0-9]* +unreachable=0 +failed=0' run_playbook
  eventually '^3/3.1/1.2/2$' on 1 service ls --format '{{.Replicas}}'
  local tasks
  tasks=$(task_ids)
  expect 'changed=0 +unreachable=0 +failed=0' run_playbook
  expect "^$tasks$" task_ids
}

task_ids() { api_of 1 /tasks | jq -r 'map(.ID) | sort | join(" ")'; }

run_playbook() {
  LC_ALL=C.UTF-8 ANSIBLE_HOME=$swarm_dir/ansible ANSIBLE_REMOTE_TMP=$swarm_dir/ansible/remote \
    timeout 600 ansible-playbook --inventory localhost, --connection local --diff \
    -e "cluster_dir=$swarm_dir docker_client=$DOCKER_CLIENT ansible_python_interpreter=$tools/ansible/bin/python" \
    tests/long/clients/playbook.yaml </dev/null
}
