# shellcheck shell=bash
# Compares the results of a benchmark with their budgets. Source this after tests/lib/tools.sh.
#
#   at_most NAME BUDGET SAMPLE…     prints the median of the samples, their noise and the verdict
#   at_least NAME BUDGET SAMPLE…
#   enforce_budgets                 fails if a median has missed its budget by more than the noise
#
# The noise is half the interquartile range of the samples, so a single sample has none. With
# NOISE=spread it is half their whole range. The functions must not run in a subshell.

missed_budgets=()

at_most() { compare_with_budget 1 "$@"; }
at_least() { compare_with_budget -1 "$@"; }

compare_with_budget() {
  local sign=$1 name=$2 budget=$3 sample
  shift 3
  [ $# -gt 0 ] || die "$name: no samples"
  for sample; do [[ $sample =~ ^-?[0-9.]+(e[-+]?[0-9]+)?$ ]] || die "$name: '$sample' is no number"; done
  printf '%s\n' "$@" | sort -g | NAME=$name awk -v kind="${NOISE:-}" -v sign="$sign" -v budget="$budget" '
    function quantile(q, at) { at = 1 + q * (NR - 1); return v[int(at)] + (at - int(at)) * (v[int(at) + 1] - v[int(at)]) }
    { v[NR] = $1 }
    END {
      noise = (kind == "spread" ? v[NR] - v[1] : quantile(0.75) - quantile(0.25)) / 2
      excess = sign * (quantile(0.5) - budget)
      printf "%s: %.4g%s (budget: at %s %s)%s\n", ENVIRON["NAME"], quantile(0.5), (NR > 1 ? sprintf(" ± %.2g", noise) : ""),
        (sign > 0 ? "most" : "least"), budget, (excess > noise ? " MISSED" : excess > 0 ? " within the noise" : "")
      exit excess > noise
    }' || missed_budgets+=("$name")
}

enforce_budgets() {
  [ ${#missed_budgets[@]} = 0 ] || die "missed budgets: $(printf '%s; ' "${missed_budgets[@]}")"
}
