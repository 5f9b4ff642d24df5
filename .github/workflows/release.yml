name: Release

on:
  push:
    tags: ['v[0-9]*']
  # A manual run builds and tests the files, and publishes nothing.
  workflow_dispatch:

permissions: {}

jobs:
  build:
    uses: ./.github/workflows/build.yml
    permissions:
      contents: read

  # This job can write, so it does not check out or run the project's code.
  publish:
    needs: build
    if: github.event_name == 'push'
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
      # Most plans offer no attestations for private repositories.
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        if: ${{ !github.event.repository.private }}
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
