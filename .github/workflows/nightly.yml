name: Nightly validation

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions: {}

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: false

jobs:
  validate:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    permissions:
      contents: read
    container:
      image: buildpack-deps:bookworm
      # The tests need FUSE, loop devices, namespaces, and a /tmp that is not an overlay.
      options: --privileged --init --volume /dev:/dev --volume /tmp
    strategy:
      fail-fast: false
      matrix:
        target: [sim, crash, chaos, soak, fuzz, bench, deploy-check]
    env:
      CRASH_OPTIONS: --minutes 120 --seed ${{ github.run_number }}
      BENCH_OPTIONS: --output build/performance.md
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade tests build earlier releases
      - uses: ./.github/actions/make
        with:
          target: ${{ matrix.target }}
