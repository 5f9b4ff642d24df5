name: Release

on:
  push:
    tags: ['v[0-9]*']

permissions: {}

jobs:
  # This job runs the build scripts of dependencies, so its token is read-only.
  build:
    runs-on: ubuntu-24.04
    # On Debian 12, cross/build.sh compiles a smaller standard library. The binary size budget depends on it.
    container: debian:12
    timeout-minutes: 120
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
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version"
            exit 1
          fi
      - run: cross/build.sh x86_64 aarch64 armv7 armv6
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # This job can write, so it does not check out or run the project's code.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write # Stores the provenance.
      contents: write # Creates the release.
      id-token: write # Signs the provenance.
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-path: dist/*
      # The release already exists if the tag was created on GitHub's release page.
      - name: Attach the files to the release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload --clobber "$GITHUB_REF_NAME" dist/*
          else
            gh release create --verify-tag --generate-notes --prerelease="$PRERELEASE" "$GITHUB_REF_NAME" dist/*
          fi
