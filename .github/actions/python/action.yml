name: Install Python
description: Puts micromamba and conda-forge's Python in PATH, because the runner's Python is too old
inputs:
  version:
    description: A version to use instead of the one in .python-version
    default: ""
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
      with:
        init-shell: none
        generate-run-shell: false
    - shell: bash
      env:
        PYTHON_VERSION: ${{ inputs.version }}
      run: sudo --preserve-env=CI env PATH="$PATH" PYTHON_VERSION="$PYTHON_VERSION" hack/python.sh /
