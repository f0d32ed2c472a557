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
          # The upgrade test builds the previous release.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - run: rustup component add clippy rustfmt
      - if: inputs.all
        run: rustup target add aarch64-unknown-linux-gnu aarch64-apple-darwin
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

  arm64:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install -y --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: cargo check --locked -p swarmd -p swarmctl --target aarch64-unknown-linux-gnu
        env:
          # The build script of the runtime links the containers' init program.
          CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER: aarch64-linux-gnu-gcc

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal
      - run: cargo +1.100 check --locked -p swarmctl --target aarch64-apple-darwin
