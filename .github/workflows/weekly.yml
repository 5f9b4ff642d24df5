# Finds what breaks without a commit, such as a new compiler or a new advisory, and runs slow tests.
name: Weekly

on:
  schedule:
    - cron: '17 4 * * 1'
  workflow_dispatch:

permissions: {}

jobs:
  build:
    uses: ./.github/workflows/build.yml
    permissions:
      contents: read

  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny
      - run: cargo deny check

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - name: Check with the Rust version that Cargo.toml names
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --no-self-update --profile minimal
          cargo "+$version" check --locked

  # Each run takes the next 1,000 seeds of every scenario, and a re-run takes the same ones.
  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - name: Run seeds that no earlier run has used
        run: |
          export SEEDS=1000 SEED_START=$((100000000 + GITHUB_RUN_NUMBER * 1000))
          echo "SEED_START=$SEED_START"
          cargo test --locked --profile sim --package skep-sim

  long:
    strategy:
      fail-fast: false
      matrix:
        stage: [upgrade, guides, walk_home, walk_cloud, walk_site]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
    steps:
      # The stage `upgrade` builds the released commits.
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          fetch-depth: 0
          persist-credentials: false
      # The guides use Caddy and Traefik from conda-forge.
      - if: matrix.stage == 'guides'
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba
          sudo ln -s "$RUNNER_TEMP/mamba/bin/micromamba" /usr/local/bin
      # Each walk takes a new seed. A stage that the runner cannot run fails the job.
      - run: |
          sudo STEPS=40 DEFAULT_STEPS=5 tests/long.sh "$STAGE"
          tail -n 1 target/long/stages.txt | grep -w passed
        env:
          STAGE: ${{ matrix.stage }}
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: failure()
        with:
          name: logs-${{ matrix.stage }}
          path: |
            target/long/*.txt
            target/long/**/*.log

  # The Test workflow runs these tests too, but as root and with another build.
  readme-commands:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: cargo test --locked
      - run: sudo tests/run.sh
