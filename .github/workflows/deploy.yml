name: Deploy

on:
  workflow_dispatch:
    inputs:
      tag:
        description: The release for new machines, such as v1.4.0. It upgrades no installed machine
        required: true
      environment:
        description: The environment that names the inventory and the release key
        type: environment
        required: true

permissions: {}

concurrency:
  group: deploy-${{ inputs.environment }}
  cancel-in-progress: false

jobs:
  deploy:
    # A Debian machine in the cluster's network, with gh and SSH access to the inventory's hosts.
    runs-on: [self-hosted, linux]
    timeout-minutes: 120
    permissions:
      contents: read
    environment: ${{ inputs.environment }}
    env:
      RELEASE_KEY: ${{ vars.RELEASE_KEY }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: make download verify
        env:
          TAG: ${{ inputs.tag }}
          GH_TOKEN: ${{ github.token }}
      - run: make ci TARGET=deploy RELEASE=dist
        env:
          INVENTORY: ${{ vars.INVENTORY }}
