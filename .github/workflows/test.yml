name: Test

on:
  push:
  pull_request:
  workflow_call:
    inputs:
      all:
        description: Run every check that a release needs, instead of only the gate.
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.all && 360 || 90 }}
    container:
      # The tests install Debian 12's packages, and create namespaces, cgroups and loop devices.
      image: rust:1.100-bookworm
      options: --privileged --cgroupns host --init
      volumes:
        - /dev:/dev
        - /lib/modules:/lib/modules:ro
        # The container's own file system cannot hold the upper layers of overlay mounts.
        - tmp:/tmp
        - var-tmp:/var/tmp
        - swarm-dev:/var/lib/swarm-dev
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds earlier releases.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - run: rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ inputs.all && '--all' || '' }}
        # Below the job's limit, so that the logs are uploaded after a timeout.
        timeout-minutes: 345
      - if: failure() && inputs.all
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/all/*.log
