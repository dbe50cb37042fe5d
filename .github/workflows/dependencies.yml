# Opens a weekly pull request that upgrades requirements.lock. Dependabot takes care of the GitHub
# Actions, and of the base image once its digest is pinned (see "Release" in CONTRIBUTING.md).
#
# This workflow has never run on GitHub. It has only been checked with actionlint and zizmor.
name: Dependencies
on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:
permissions: {}
concurrency:
  group: dependencies
  cancel-in-progress: false

jobs:
  lock:
    name: Update the lock file
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      actions: write # to start CI
      contents: write # to push the branch
      pull-requests: write
    env:
      GH_TOKEN: ${{ github.token }}
      BRANCH: dependencies/lock
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/python # zizmor: ignore[self-repository] (see release.yml)
      - run: sudo --preserve-env=CI env PATH="$PATH" make lock audit
      - name: Open a pull request if a version changed
        run: |
          git diff --quiet -- requirements.lock && exit 0
          git config user.name "github-actions[bot]"
          git config user.email "41898282+github-actions[bot]@users.noreply.github.com"
          git switch --create "$BRANCH"
          git commit --message "Update the locked libraries" -- requirements.lock
          gh auth setup-git
          git push --force origin "$BRANCH"
          gh pr view "$BRANCH" --json state --jq .state | grep -q OPEN || gh pr create --fill --head "$BRANCH"
          # Pushes and pull requests made with the workflow's token start no other workflows.
          gh workflow run ci.yml --ref "$BRANCH"
