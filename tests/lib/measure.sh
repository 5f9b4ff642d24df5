# shellcheck shell=bash
# Clocks and statistics for benchmarks.

# Prints the median and the 99th percentile of the numbers on standard input.
percentiles() {
  sort -n | awk '{ v[NR] = $1 } END { if (!NR) { print "none"; exit }
    m = NR % 2 ? v[(NR + 1) / 2] : (v[NR / 2] + v[NR / 2 + 1]) / 2
    p = int(NR * 0.99 + 0.999); if (p > NR) p = NR
    printf "%.1f %.1f\n", m, v[p] }'
}
