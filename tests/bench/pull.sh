#!/usr/bin/env bash
# `skep pull` of one gzip layer from a registry on loopback, against `tar xzf` plus `sync` of the same
# layer, alternating in one run. Also prints the memory that a pull adds, for one and for three layers.
# Fails if the ratio of the times misses its budget.
#   usage: sudo tests/bench/pull.sh [ROUNDS]   (default 7)
#   SKEP=path skips the release build; LAYER_MB sets the compressed size (default 193).
#
# The layer is built from about 52,000 files under /usr. The thread that creates them is the
# bottleneck, and spends most of its time in the kernel. Added memory is the daemon's peak resident
# size during a pull minus its size before. A zstd layer would also need its compressor's window:
# usually 2 to 8 MiB, at most 32 MiB.
# shellcheck source=/dev/null disable=SC2154
set -euo pipefail
# shellcheck source=tests/lib/nodes.sh
. "$(dirname "$0")/../lib/nodes.sh"
. "$top/tests/lib/budgets.sh"
. "$top/tests/lib/registry.sh"
rounds=${1:-7}
layer_bytes=$((${LAYER_MB:-193} * 1000000))
need_packages python3:python3
need_registry
[ -n "${SKEP:-}" ] || need_rust
skep=${SKEP:-$(release_binary)}

start_single_node "$skep"
trap 'registry_stop "$node_dir/registry"; stop_nodes' EXIT
address=127.0.0.1:5000
registry_start "$node_dir/registry" "$address" nsenter "--net=/run/netns/$node_ns" --

# Writes an OCI layout with the tags `one` and `three`, and prints the path of the layer of `one`.
# Each of the three layers has a third of its size.
layer=$(
  python3 - "$node_dir/layout" "$layer_bytes" "$(dpkg --print-architecture)" <<'PYTHON'
import gzip, hashlib, json, os, random, sys, tarfile

layout, size, architecture = sys.argv[1], int(sys.argv[2]), sys.argv[3].replace("armhf", "arm")
blobs = f"{layout}/blobs/sha256"
os.makedirs(blobs)
OCI = "application/vnd.oci.image."


def sha256(file) -> str:
    digest = hashlib.sha256()
    while chunk := file.read(1 << 20):
        digest.update(chunk)
    return digest.hexdigest()


def publish(kind: str) -> dict:
    with open(f"{layout}/new", "rb") as file:
        name = sha256(file)
    os.rename(f"{layout}/new", f"{blobs}/{name}")
    return {"mediaType": OCI + kind, "digest": f"sha256:{name}", "size": os.path.getsize(f"{blobs}/{name}")}


def document(kind: str, value: dict) -> dict:
    with open(f"{layout}/new", "w") as file:
        json.dump(value, file)
    return publish(kind)


def files(directories: list):
    """Yields paths below a new top directory for each pass, so that a small machine has enough."""
    for number in range(1000):
        for directory, names in directories:
            for path in [directory] + [f"{directory}/{name}" for name in sorted(names)]:
                if os.lstat(path).st_size < size // 10:
                    yield path, f"{number}{path}"


def layer(source, size: int) -> tuple:
    with open(f"{layout}/new", "wb") as file, gzip.GzipFile("", "wb", 6, file, 0) as packed:
        with tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as tar:
            while file.tell() < size:
                tar.add(*next(source), recursive=False)
    with gzip.open(f"{layout}/new") as plain:
        diff_id = f"sha256:{sha256(plain)}"
    return diff_id, publish("layer.v1.tar+gzip")


def image(tag: str, layers: list) -> dict:
    rootfs = {"type": "layers", "diff_ids": [diff_id for diff_id, _ in layers]}
    config = document("config.v1+json", {"os": "linux", "architecture": architecture, "rootfs": rootfs})
    manifest = {"schemaVersion": 2, "config": config, "layers": [blob for _, blob in layers]}
    return {**document("manifest.v1+json", manifest), "annotations": {"org.opencontainers.image.ref.name": tag}}


# Whole directories in a fixed random order give the mix of programs, libraries and small files in /usr.
directories = sorted((directory, names) for directory, _, names in os.walk("/usr"))
random.Random(1).shuffle(directories)
source = files(directories)
one = layer(source, size)
images = [image("one", [one]), image("three", [layer(source, size // 3) for _ in range(3)])]
with open(f"{layout}/index.json", "w") as file:
    json.dump({"schemaVersion": 2, "manifests": images}, file)
with open(f"{layout}/oci-layout", "w") as file:
    json.dump({"imageLayoutVersion": "1.0.0"}, file)
print(f"{blobs}/{one[1]['digest'][7:]}")
PYTHON
)
for tag in one three; do registry_push "oci:$node_dir/layout:$tag" "$address/bench:$tag" in_netns 1; done

# Pulls a tag, and sets `took` to the microseconds and `added` to the KiB of additional peak memory.
pull() {
  local before from
  sync
  echo 5 >"/proc/$node_pid/clear_refs"
  before=$(memory_kib 1 VmRSS)
  from=$(micros)
  "$skep" pull -q "$address/bench:$1" >/dev/null
  took=$(($(micros) - from))
  added=$(($(memory_kib 1 VmHWM) - before))
}

# The median, minimum and maximum of a column of the results.
spread() {
  awk "{ print $1 }" "$node_dir/results" | sort -n | awk '{ v[NR] = $1 } END {
    printf "%.2f (%.2f to %.2f)", (v[int((NR + 1) / 2)] + v[int(NR / 2) + 1]) / 2, v[1], v[NR] }'
}

# Nothing is deleted between rounds, because ext4 creates files slowly for a while after a mass
# deletion. Each pull gets a new daemon and store instead, so it also cannot reuse freed memory.
new_store() {
  kill "$node_pid"
  wait "$node_pid" || :
  mv "$node_dir/data" "$node_dir/data-$1"
  machine_start 1
}

for round in $(seq "$rounds"); do
  mkdir "$node_dir/tar-$round"
  sync
  from=$(micros)
  tar xzf "$layer" -C "$node_dir/tar-$round"
  sync
  tar_took=$(($(micros) - from))
  pull one
  echo "$took $tar_took $added" >>"$node_dir/results"
  # Both must have done the same work.
  [ "$round" != 1 ] || diff -rq --no-dereference "$node_dir/tar-1" "$node_dir"/data/images/layers/*/fs ||
    die "the pulled layer differs from what tar extracted"
  new_store "$round"
done
pull three

echo "layer: $(($(stat -c %s "$layer") / 1000000)) MB as gzip, $(du -sB 1000000 --apparent-size "$node_dir/tar-1" | cut -f 1) MB" \
  "in $(find "$node_dir/tar-1" | wc -l) files; median (range) of $rounds rounds"
# shellcheck disable=SC2016
{
  echo "  skep pull, s                 $(spread '$1 / 1e6')"
  echo "  tar xzf and sync, s          $(spread '$2 / 1e6')"
  echo "  ratio                        $(spread '$1 / $2')"
  echo "  added MiB, one layer         $(spread '$3 / 1024'), budget 16"
}
echo "  added MiB, three layers      $(awk -v kib="$added" 'BEGIN { printf "%.2f", kib / 1024 }'), budget 16"
mapfile -t ratios < <(awk '{ print $1 / $2 }' "$node_dir/results")
at_most "skep pull / tar xzf and sync" 0.8 "${ratios[@]}"
enforce_budgets
