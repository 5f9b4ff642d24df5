# shellcheck shell=bash
# Measures what a node uses, with usage.py, which lists the quantities. Source this after
# tests/lib/tools.sh.
#
#   usage=$(measure_usage DIRECTORY SECONDS)
#   usage_samples "$usage" NAME               prints one sample per line
#   usage_median "$usage" NAME
#   usage_total "$usage" NAME
#   usage_ratios "$usage" "$baseline" NAME    divides each sample by that of the baseline
#   usage_summary "$usage"

# shellcheck disable=SC2154 # The calling script sets top.
measure_usage() { python3 "$top/tests/lib/usage.py" "$@"; }

usage_samples() { tr ' ' '\n' <<<"$1" | sed -n "s/^$2=//p"; }

usage_median() { usage_samples "$@" | sort -g | awk '{ v[NR] = $1 } END { print v[int((NR + 1) / 2)] }'; }

usage_total() { usage_samples "$@" | awk '{ total += $1 } END { print total }'; }

usage_ratios() { paste <(usage_samples "$1" "$3") <(usage_samples "$2" "$3") | awk '{ print $1 / $2 }'; }

usage_summary() {
  printf 'PSS %.1f MiB (%.1f anonymous), CPU %.2f %%, %.0f wake-ups (%.0f voluntary) and %.0f bytes sent a second\n' \
    "$(usage_median "$1" pss)" "$(usage_median "$1" anon)" "$(usage_median "$1" cpu)" \
    "$(usage_median "$1" wakeups)" "$(usage_median "$1" voluntary)" "$(usage_median "$1" sent)"
}
