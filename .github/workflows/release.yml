# Builds and smoke-tests the files of a release on amd64 and arm64. It publishes nothing; those steps
# are in docs/internals/releasing.md.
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
    # Building on Debian 12 lets the binaries run with its glibc and any newer one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v6
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid quorate | sed 's/.*[#@]//')"
      - run: apt-get -qq update && apt-get -qq install -y redis-tools
      - run: deploy/build-release
      - run: deploy/test-release
      - run: apt-get install -y ./target/artifacts/*.deb && quorate config check
      - uses: actions/upload-artifact@v6
        with: {name: "package-${{ runner.arch }}", path: target/artifacts}
  kubernetes:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v6
      - run: |
          helm package deploy/chart --destination files
          image=quorate:$(sed -n 's/^appVersion: //p' deploy/chart/Chart.yaml)
          docker build --tag "$image" --file deploy/Containerfile .
          docker run --detach --name cluster "$image" cluster
          timeout 60 sh -c 'until docker exec cluster quorate status --addr 127.0.0.1:7000; do sleep 1; done'
          docker save --output files/image.tar "$image"
          cd files && sha256sum image.tar ./*.tgz >SHA256SUMS
      - uses: actions/upload-artifact@v6
        with: {name: "kubernetes-${{ runner.arch }}", path: files}
