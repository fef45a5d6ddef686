# Checks Cargo.lock against the RustSec database, and the default images for advisories and newer patch releases.
# It is not part of `make test`, whose result must depend only on the commit.
name: Advisories

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_call:
    inputs:
      advisories-only:
        description: A newer patch release of an image is no failure
        type: boolean
        default: false
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny check advisories

  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The runner has Miniconda and skopeo.
      - name: Install Grype
        run: |
          "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/grype" --override-channels --channel conda-forge grype=0.110.0
          echo "$RUNNER_TEMP/grype/bin" >>"$GITHUB_PATH"
      - run: scripts/checks/image-advisories ${{ inputs.advisories-only && '--advisories-only' || '' }}
