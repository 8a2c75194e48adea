# Builds and tests a release. It starts only by hand, and publishes only if that is selected.
# See docs/contributing/release.md.
name: Release

on:
  workflow_dispatch:
    inputs:
      publish:
        description: Publish the packages and the image (needs a version tag, a LICENSE file and the variable ALLOW_PUBLISHING)
        type: boolean
        default: false

permissions:
  contents: read

concurrency: release

env:
  IMAGE_REGISTRY: ${{ vars.IMAGE_REGISTRY }}

defaults:
  run:
    shell: bash

jobs:
  preconditions:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - name: Check that this commit may be published
        if: inputs.publish
        env:
          ALLOW_PUBLISHING: ${{ vars.ALLOW_PUBLISHING }}
        run: |
          fail() { echo "::error::$1"; exit 1; }
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
          [[ $ALLOW_PUBLISHING == true ]] || fail "set the repository variable ALLOW_PUBLISHING to true"
          [[ -n $IMAGE_REGISTRY ]] || fail "set the repository variable IMAGE_REGISTRY"
          [[ -s LICENSE ]] || fail "add a LICENSE file"
          [[ $GITHUB_REF == "refs/tags/v$version" ]] || fail "run the workflow on the tag v$version"

  tests:
    needs: preconditions
    uses: ./.github/workflows/pipeline.yml
    with: { full: true }

  sdist-and-pure-wheel:
    needs: preconditions
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - run: make dist PURE=1
      - run: pipx run twine==7.0.0 check --strict dist/*
      - uses: actions/upload-artifact@v6
        with: { name: dist-pure, path: dist/, if-no-files-found: error }

  compiled-wheels:
    needs: sdist-and-pure-wheel
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/download-artifact@v6
        with: { name: dist-pure, path: dist }
      - run: pipx run cibuildwheel==4.4.0 --output-dir wheelhouse dist/*.tar.gz
      - uses: actions/upload-artifact@v6
        with: { name: "dist-${{ matrix.runner }}", path: wheelhouse/, if-no-files-found: error }

  images:
    needs: preconditions
    strategy:
      fail-fast: false
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    env:
      IMAGE: odradek:${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - run: make image IMAGE_OPTIONS="--tag $IMAGE"
      - name: Produce and consume a record
        run: |
          docker run --detach --name broker "$IMAGE"
          trap 'docker logs broker' EXIT
          timeout 60 sh -c 'until docker exec broker /etc/kafka/docker/healthcheck; do sleep 1; done'
          docker exec broker odradek --version | grep -F '(compiled)'
          echo hello | docker exec --interactive broker odradek produce --topic events
          docker exec broker odradek consume --topic events --from-beginning --max-messages 1 | grep -x hello
      - run: docker save --output image.tar "$IMAGE"
      - uses: actions/upload-artifact@v6
        with: { name: "image-${{ matrix.architecture }}", path: image.tar, if-no-files-found: error }

  publish-wheels:
    if: inputs.publish
    needs: [tests, compiled-wheels, images]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write # PyPI's trusted publishing
    steps:
      - uses: actions/download-artifact@v6
        with: { pattern: dist-*, path: dist, merge-multiple: true }
      - uses: pypa/gh-action-pypi-publish@release/v1

  publish-image:
    if: inputs.publish
    needs: publish-wheels # PyPI rejects a version that it already has, whereas a push would replace the released image
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v6
        with: { pattern: image-* }
      - name: Push the tested images under one tag
        env:
          TOKEN: ${{ github.token }}
        run: |
          image=$IMAGE_REGISTRY/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login "$IMAGE_REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          for architecture in amd64 arm64; do
            docker load --input "image-$architecture/image.tar"
            docker tag "odradek:$architecture" "$image-$architecture"
            docker push "$image-$architecture"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
