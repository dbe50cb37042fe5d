# Publishes the documentation to GitHub Pages. See CONTRIBUTING.md for how to enable Pages.
#
# This workflow has never run on GitHub. It has only been checked with actionlint and zizmor.
name: Documentation
on:
  push:
    branches: [main]
permissions: {}
concurrency:
  group: pages
  cancel-in-progress: false

jobs:
  publish:
    name: Build and publish the site
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write # to push the gh-pages branch
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/python # zizmor: ignore[self-repository] (see release.yml)
      - run: make docs
      - name: Replace the gh-pages branch
        working-directory: build/site
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          touch .nojekyll
          gh auth setup-git
          git init --quiet --initial-branch gh-pages
          git add --all
          git -c user.name=github-actions -c user.email=github-actions@users.noreply.github.com \
            commit --quiet --message "Publish docs for $GITHUB_SHA"
          git push --force "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" gh-pages
