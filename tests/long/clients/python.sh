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
  check_compose_modules
}

# The modules warn of each line that is no event, or that names an unknown kind of resource.
check_compose_modules() {
  local output
  output=$(run_playbook compose-playbook.yaml 2>&1) || die "the playbook has failed: $output"
  [[ ! $output =~ Cannot\ parse|Unknown\ resource|Docker\ compose: ]] || die "Ansible has warned: $output"
}

task_ids() { api_of 1 /tasks | jq -r 'map(.ID) | sort | join(" ")'; }

# usage: run_playbook [FILE]
run_playbook() {
  LC_ALL=C.UTF-8 ANSIBLE_HOME=$swarm_dir/ansible ANSIBLE_REMOTE_TMP=$swarm_dir/ansible/remote \
    timeout 600 ansible-playbook --inventory localhost, --connection local --diff \
    -e "cluster_dir=$swarm_dir docker_client=$DOCKER_CLIENT ansible_python_interpreter=$tools/ansible/bin/python" \
    -e "skep=$SKEP" "tests/long/clients/${1:-playbook.yaml}" </dev/null
}
