name: Audit

on:
  push:
    # The release workflow calls this one for tags.
    branches: ["**"]
  pull_request:
  # New advisories also affect code that has not changed.
  schedule:
    - cron: "17 5 * * 1"
  workflow_call:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      # tools/audit installs cargo-deny with the runner's conda.
      - run: echo "$CONDA/condabin" >>"$GITHUB_PATH"
      - run: tools/audit
      - run: tools/audit advisories
