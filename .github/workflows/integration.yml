name: Integration

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions: {}

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: false

jobs:
  integration:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    permissions:
      contents: read
    container:
      image: buildpack-deps:bookworm
      # The tests need FUSE, loop devices, namespaces, and a /tmp that is not an overlay.
      options: --privileged --init --volume /dev:/dev --volume /tmp
    strategy:
      fail-fast: false
      matrix:
        target: [guests, acceptance]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade tests build earlier releases
      - uses: ./.github/actions/make
        with:
          target: ${{ matrix.target }}
