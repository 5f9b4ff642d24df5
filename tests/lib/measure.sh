# shellcheck shell=bash
# Clocks and statistics for benchmarks.

# Prints the median and the 99th percentile of the numbers on standard input.
percentiles() {
  sort -n | awk '{ v[NR] = $1 } END { if (!NR) { print "none"; exit }
    m = NR % 2 ? v[(NR + 1) / 2] : (v[NR / 2] + v[NR / 2 + 1]) / 2
    p = int(NR * 0.99 + 0.999); if (p > NR) p = NR
    printf "%.1f %.1f\n", m, v[p] }'
}

# Prints the median of the arguments, or nothing if there are none.
median() {
  [ $# != 0 ] || return 0
  printf '%s\n' "$@" | sort -n |
    awk '{ v[NR] = $1 } END { print NR % 2 ? v[(NR + 1) / 2] : (v[NR / 2] + v[NR / 2 + 1]) / 2 }'
}

# Prints the value of an awk expression with two decimals.
calculate() { awk "BEGIN { printf \"%.2f\", $1 }"; }

# Print the time since the epoch, in microseconds and in milliseconds.
micros() { printf '%s' "${EPOCHREALTIME/[.,]/}"; }
now_ms() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }
