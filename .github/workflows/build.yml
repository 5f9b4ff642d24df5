name: Build and run the release files

on:
  workflow_call:

permissions: {}

jobs:
  # This job runs the build scripts of dependencies, so its token is read-only.
  build:
    runs-on: ubuntu-24.04
    container: debian:13
    timeout-minutes: 180
    permissions:
      contents: read
    steps:
      # Without Git, the checkout would have no history, and cross/build.sh takes its timestamps from there.
      - name: Install Git
        run: |
          apt-get -qq update
          apt-get -qq install -y --no-install-recommends ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Check that the tag matches Cargo.toml
        if: github.ref_type == 'tag'
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version"
            exit 1
          fi
      - name: Build all targets, and run the ARM binaries under emulation
        env:
          # install.sh downloads from here. Only a tag has a release.
          DOWNLOAD_URL: ${{ github.ref_type == 'tag' && format('{0}/{1}/releases/download/{2}', github.server_url, github.repository, github.ref_name) || '' }}
          # A new compiler must not keep a tagged release from its users.
          SIZE_OVERRUN: ${{ github.ref_type == 'tag' && 'warn' || 'fail' }}
        run: tests/release.sh
      - name: Show the compilers
        run: tail -n +1 dist/*.buildinfo | sed 's/^/    /' >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # The container of the build may not create namespaces.
  run-x86_64:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      # Artifacts lose their file modes.
      - run: chmod +x dist/skep-*-x86_64
      - run: sudo tests/release/native.sh

  run-macos:
    needs: build
    strategy:
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 40
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - run: sudo sh dist/install.sh dist
      - run: rustup update stable && rustup default stable
      - run: cargo test --locked --package skep-cli --test client
        env:
          SKEP_CLIENT: /usr/local/bin/skep
