# A tag such as v0.3.0 becomes a draft release with the packages of both architectures. The logic is in .ci/release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  advisories:
    uses: ./.github/workflows/advisories.yaml
    with:
      # Or any upstream release could hold up a security fix.
      advisories-only: true

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      matrix:
        arch: [amd64, arm64]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The upgrade test builds the previous release.
          fetch-depth: 0
      - run: .ci/release check "$GITHUB_REF_NAME"
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .ci/in-debian .ci/release ${{ matrix.arch }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: out/packages/skiff*
          if-no-files-found: error

  release:
    needs: [advisories, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      # The attestation is signed with this workflow's identity, so the project has no key to keep.
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
          path: out/packages
      - run: .ci/release assemble out/packages "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
      - id: provenance
        uses: actions/attest@v4
        with:
          subject-path: out/packages/*
      - run: cp "$BUNDLE" out/packages/provenance.sigstore.json
        env:
          BUNDLE: ${{ steps.provenance.outputs.bundle-path }}
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." out/packages/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
