name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag matches the crate version
        if: github.ref_type == 'tag'
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::tag $GITHUB_REF_NAME does not match version $version in Cargo.toml; the tag must be v$version"
            exit 1
          fi

  audit:
    uses: ./.github/workflows/audit.yml

  linux:
    needs: version
    runs-on: ubuntu-24.04
    # Programs built on Debian 12 also run on Ubuntu 22.04 and RHEL 9.
    container: rust:1.100-bookworm
    timeout-minutes: 90
    strategy:
      matrix:
        arch: [x86_64, aarch64]
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup target add ${{ matrix.arch }}-unknown-linux-gnu
      - run: tools/package ${{ matrix.arch }}
      - uses: actions/upload-artifact@v4
        with:
          name: linux-${{ matrix.arch }}
          path: target/packages/swarm*

  macos:
    needs: version
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal --target x86_64-apple-darwin
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: npm ci --ignore-scripts
        working-directory: swarmctl/ui/xterm
      - run: cargo +1.100 build --locked --release -p swarmctl --target aarch64-apple-darwin --target x86_64-apple-darwin
      - run: lipo -create -output target/swarmctl target/*-apple-darwin/release/swarmctl
      - run: target/swarmctl stack config -c deploy/examples/shop/compose.yaml
      - run: grep -qaF 'The xterm.js authors' target/swarmctl
      - run: tools/notices --target aarch64-apple-darwin --target x86_64-apple-darwin --output target swarmctl
        env:
          RUSTUP_TOOLCHAIN: "1.100"
      - run: tar -czf swarmctl-macos.tar.gz LICENSE -C target swarmctl THIRD-PARTY-NOTICES.txt RUST-NOTICES.html
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: swarmctl-macos.tar.gz

  manual:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      # tools/manual installs mdBook with the runner's conda.
      - run: echo "$CONDA/condabin" >>"$GITHUB_PATH"
      - run: tools/manual
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/manual/site

  draft:
    if: github.ref_type == 'tag'
    needs: [audit, linux, macos, manual]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      # `swarmctl --package URL` finds each package by the end of its name in SHA256SUMS.
      - name: Write the checksums of all files
        run: |
          sha256sum swarm* >SHA256SUMS
          for suffix in _{amd64,arm64}.deb .{x86_64,aarch64}.rpm -linux-{x86_64,aarch64}.tar.gz -macos.tar.gz; do
            if [ "$(grep -c -e "$suffix\$" SHA256SUMS)" != 1 ]; then
              echo "::error::the release needs exactly one file that ends in $suffix"
              exit 1
            fi
          done
          if grep -F '~' SHA256SUMS; then
            echo "::error::these packages lack the release's version, and GitHub would rename them"
            exit 1
          fi
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." swarm* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

  publish-manual:
    needs: draft
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
