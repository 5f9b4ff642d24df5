# shellcheck shell=bash disable=SC2154 # run.sh and its libraries set variables.
# Compares the site with `applied`, an associative array like `next` in folders.sh. The containers are
# read from runc and /proc, and the data from PostgreSQL, so that skep's own record cannot hide a fault.

# Prints the column REVISION of `compose ls`.   usage: listed_revision NODE
listed_revision() { on "$1" compose ls --all --format '{{.Revision}}'; }

# Prints "SERVICE REVISION", and the revisions of the config, the secret and the image if it has them.
#   usage: describe_container PID BUNDLE
describe_container() {
  local root=/proc/$1/root line
  line=$(jq -r '.process.env | map(split("=") | {(.[0]): .[1]}) | add | "\(.SERVICE) \(.REVISION)"' "$2/config.json")
  [ ! -e "$root/shop.conf" ] || line+=" config=$(sed -n 's/^revision=//p' "$root/shop.conf")"
  [ ! -e "$root/run/secrets/token" ] || line+=" secret=$(<"$root/run/secrets/token")"
  [ ! -e "$root/image-revision" ] || line+=" image=$(<"$root/image-revision")"
  echo "$line"
}

describe_containers() {
  local n pid bundle
  for n in "${nodes[@]}"; do
    runc --root "$swarm_dir/$n/exec/runc" list --format json |
      jq -r '.[]? | select(.status == "running" or .status == "paused") | "\(.pid) \(.bundle)"' |
      while read -r pid bundle; do describe_container "$pid" "$bundle"; done
  done | sort
}

expected_containers() {
  local revision=${applied[revision]}
  local files="config=$revision secret=token-$revision"
  echo "app $revision $files"
  echo "db ${applied[db]}"
  echo "web $revision $files image=${applied[image]}"
  [ "${applied[worker]}" = absent ] || echo "worker $revision $files image=${applied[image]}"
}

has_expected_containers() { [ "$(describe_containers)" = "$(expected_containers)" ]; }

read_application() { on_switch curl -sSf --max-time 5 "http://$floating_ip:8080/cgi-bin/total"; }

# usage: assert_equal DESCRIPTION ACTUAL EXPECTED
assert_equal() { [ "$2" = "$3" ] || die "$1: expected"$'\n'"$3"$'\n'"but found"$'\n'"$2"; }

# usage: verify_listed_revision EXPECTED
verify_listed_revision() {
  local n
  for n in "${nodes[@]}"; do assert_equal "the revision that pi$n lists" "$(listed_revision "$n")" "$1"; done
}

verify_services() {
  local expected=(shop_app shop_db shop_migrate shop_web)
  [ "${applied[worker]}" = absent ] || expected+=(shop_worker)
  assert_equal "the running containers" "$(describe_containers)" "$(expected_containers)"
  assert_equal "the services" "$(on_manager service ls --format '{{.Name}}' | sort | xargs)" "${expected[*]}"
}

# The cluster may keep the configs of earlier good revisions, but none of a failed one. The API hides the
# content of a secret, but each revision creates one together with its config.
verify_stored_configs() {
  local stored revision
  stored=$(api_of 1 /configs | jq -er '.[].Spec.Data | @base64d' | sed -n 's/^revision=//p')
  for revision in $stored; do
    [[ " ${good_revisions[*]} " = *" $revision "* ]] || die "the cluster still has the config of revision $revision"
  done
  assert_equal "the number of secrets" "$(api_of 1 /secrets | jq length)" "$(wc -w <<<"$stored")"
}

verify_data() {
  assert_equal "the database's migrations" "$(query 'SELECT version FROM migrations ORDER BY 1' | xargs)" \
    "${applied[migrations]}"
  assert_equal "the migrations of failed revisions" "$(query 'SELECT revision FROM reports ORDER BY 1' | xargs)" \
    "${kept_migrations[*]}"
  assert_equal "the products" "$(query "SELECT sum(price_v${applied[schema]}) FROM products")" "$total_price"
  assert_equal "the application's response" "$(read_application)" "revision ${applied[revision]}, total $total_price"
  assert_equal "the database's initialisations and second servers" "$(<"$shared/events")" initdb
}

# Prints what a command that has nothing to do must leave as it is.
print_state() {
  containers
  api_of 1 /services | jq -er '.[] | "service \(.Spec.Name) \(.Spec | tojson)"' | sort
  api_of 1 /configs | jq -er '.[] | "config \(.Spec.Name)"' | sort
  api_of 1 /secrets | jq -er '.[] | "secret \(.Spec.Name)"' | sort
}

# Prints the revision that each board lists in turn. A board without power or without a leader lists none.
watch_revision() {
  local n
  while :; do
    for n in "${nodes[@]}"; do
      cli_timeout=3 listed_revision "$n" 2>/dev/null | grep . || :
      sleep 0.5
    done
  done
}

# Checks the output of watch_revision. The revision may only rise, and only to a good one.
#   usage: verify_revision_history PREVIOUS_REVISION
verify_revision_history() {
  local revision state highest=$1
  [ -s "$swarm_dir/listed-revisions" ] || die "no board listed a revision during the round"
  while read -r revision state; do
    [[ $revision = "$highest" || $revision = "${applied[revision]}" ]] ||
      die "a board listed '$revision $state' after revision $highest, in a round that ends on ${applied[revision]}"
    [ "$state" != "(${applied[revision]} failed)" ] || die "the good revision ${applied[revision]} was listed as failed"
    highest=$revision
  done <"$swarm_dir/listed-revisions"
}

# The strict check must name the folders of exactly these boards as refused.   usage: verify_refusals [NODE…]
verify_refusals() {
  local report boards
  report=$(on_manager check --cluster --strict --format json) || :
  boards=$(jq -r '.Checks[].Detail | select(contains("was refused")) | scan("/shop on pi([0-9])")[]' <<<"$report")
  assert_equal "the boards with a refused folder" "$(sort <<<"$boards" | xargs)" "$*"
}

# Only a failover may lose acknowledged rows, and only those just before it.   usage: verify_lost_rows [POWER_CUT_MS]
verify_lost_rows() {
  local unexpected
  collect_lost_rows
  unexpected=$(awk -v cut="${1:-0}" -v period="$lost_ms_max" '$1 < cut - period || $1 > cut { print $1 }' "$swarm_dir/lost")
  [ -z "$unexpected" ] || die "PostgreSQL has lost $(wc -l <<<"$unexpected") rows that it acknowledged from" \
    "$(head -n 1 <<<"$unexpected") to $(tail -n 1 <<<"$unexpected") ms${1:+, and the failover was at $1 ms}"
}
