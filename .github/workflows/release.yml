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
      - name: Write the installation commands for the release page
        run: |
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          grep -qxF "download_url=$url" dist/install.sh
          cat >notes.md <<NOTES
          ## Install

          On the first machine:

          \`\`\`sh
          curl -fsSL $url/install.sh | sudo sh -s -- init
          \`\`\`

          On each other machine, with the token and address that \`sudo skep join-token manager\` prints:

          \`\`\`sh
          curl -fsSL $url/install.sh | sudo sh -s -- join --token TOKEN ADDRESS
          \`\`\`

          Without \`init\` or \`join\`, the script only installs or upgrades skep.

          NOTES
      # The release already exists if the tag was created on GitHub's release page.
      - name: Attach the files to the release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          if gh release view "$GITHUB_REF_NAME" --json body --jq .body >body.md 2>/dev/null; then
            gh release upload --clobber "$GITHUB_REF_NAME" dist/*
            if ! grep -qF "/$GITHUB_REF_NAME/install.sh" body.md; then
              cat notes.md body.md | gh release edit "$GITHUB_REF_NAME" --notes-file -
            fi
          else
            gh release create --verify-tag --notes-file notes.md --generate-notes --prerelease="$PRERELEASE" \
              "$GITHUB_REF_NAME" dist/*
          fi
