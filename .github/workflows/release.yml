# Builds the files of a release. It publishes nothing: docs/releasing.md has those commands.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  package:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The program then needs no newer C library than that of Debian 12.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: |
          mkdir files
          cp "$(deploy/build-deb | tail -n 1)" files
          tar -czf "files/quorate-$(uname -m)-linux.tar.gz" LICENSE-* -C target/dist quorate
      - uses: actions/upload-artifact@v4
        with: {name: "package-${{ runner.arch }}", path: files}
  kubernetes:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - run: |
          helm package deploy/chart --destination files
          image=quorate:$(sed -n 's/^appVersion: //p' deploy/chart/Chart.yaml)
          docker build --tag "$image" --file deploy/Containerfile .
          docker save --output files/image.tar "$image"
      - uses: actions/upload-artifact@v4
        with: {name: "kubernetes-${{ runner.arch }}", path: files}
