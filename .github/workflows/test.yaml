# Runs the parts of `make test` side by side, for pull requests and the main branch. The logic is in scripts/test.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # The three jobs that build the tests have the same dependencies, so one saves them for all.
        include:
          - { part: lint, cache: lint, saves: true }
          - { part: unit, cache: build, saves: true }
          - { part: cluster, cache: build, saves: false }
          - { part: vm, cache: build, saves: false }
    name: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet

      - id: cache
        uses: actions/cache/restore@v4
        with:
          path: out/cache.tar
          key: >-
            ${{ matrix.cache }}-${{ hashFiles('Cargo.*', 'rust-toolchain.toml', '.cargo/*', '.ci/*', 'scripts/setup',
            'crates/**/Cargo.toml', 'crates/**/package-lock.json') }}
      - if: steps.cache.outputs.cache-hit == 'true'
        run: sudo .ci/cache restore

      - run: .ci/in-debian .ci/run TEST_PART=${{ matrix.part }}

      - id: archive
        if: matrix.saves && steps.cache.outputs.cache-hit != 'true'
        run: .ci/in-debian .ci/cache save
      - if: steps.archive.outcome == 'success'
        uses: actions/cache/save@v4
        with:
          path: out/cache.tar
          key: ${{ steps.cache.outputs.cache-primary-key }}

  # On the runner itself, with Ubuntu's kernel, AppArmor and Docker's firewall rules.
  quickstart:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/quickstart
