# Pushing a version tag (vX.Y.Z) publishes the image and the Helm chart to the repository owner's
# registry, and creates a GitHub release with deploy/, cleanup.yaml, the chart and the wheel.
#
# This workflow has never run on GitHub. It has only been checked with actionlint and zizmor.
name: Release
on:
  push:
    tags: ["v*"]
permissions: {}
concurrency:
  group: release
  cancel-in-progress: false

jobs:
  test:
    name: CI
    # zizmor prefers the newer "$/" prefix for a workflow in the same repository, but actionlint
    # rejects that syntax.
    uses: ./.github/workflows/ci.yml # zizmor: ignore[self-repository]
    permissions:
      contents: read

  publish:
    name: Image, chart, manifests and wheel
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write # to create the release
      packages: write # to push the image and the chart
    env:
      GH_TOKEN: ${{ github.token }}
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/python # zizmor: ignore[self-repository]
      - name: Build the wheel, manifests and chart for this repository
        run: sudo --preserve-env=CI env PATH="$PATH" make release REPOSITORY="$GITHUB_REPOSITORY"
      - name: Check that the tag matches the package version
        run: test "$TAG" = "v$(cat dist/version)"
      - name: Log in to the registry
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          .tools/bin/helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - name: Build and push the image with SBOM and provenance
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends qemu-user-static
          docker buildx create --use
          docker buildx build --push --platform linux/amd64,linux/arm64 --sbom=true --provenance=mode=max \
            --build-arg VERSION="${TAG#v}" --build-arg REVISION="${GITHUB_SHA:0:12}" \
            --annotation "index:org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --tag "$(cat dist/image)" .
      - name: Push the chart
        run: .tools/bin/helm push dist/onenth-*.tgz "$(cat dist/charts)"
      - name: Create the release
        run: |
          gh release create "$TAG" --verify-tag --generate-notes dist/cleanup.yaml \
            dist/onenth-deploy-*.tar.gz dist/onenth-*.tgz dist/onenth-*.whl
