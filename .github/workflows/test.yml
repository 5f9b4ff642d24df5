name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      # sudo does not see the runner's toolchain. The version is fixed because each Clippy release adds lints.
      - name: Install Rust for root
        run: |
          sudo apt-get -qq update
          sudo apt-get -qq install -y rustup
          sudo rustup toolchain install 1.100.1 --no-self-update --profile minimal -c rustfmt -c clippy
          sudo rustup default 1.100.1
      - uses: actions/setup-node@53b83947a5a98c8d113130e565377fae1a50d02f # v6.3.0
        with:
          node-version: 26
      - name: Make Node.js available to root
        run: sudo ln -sf "$(command -v node)" "$(command -v npm)" /usr/local/bin
      - run: sudo tests/run.sh --all
      - run: sudo tests/long.sh variants

  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: sudo tests/run.sh

  size:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: sudo cross/build.sh aarch64
      - name: Report the size of the binary
        # This shell sets pipefail.
        shell: bash
        run: tests/release/size.sh | tee -a "$GITHUB_STEP_SUMMARY"
