name: Install Python
description: Puts micromamba and conda-forge's Python in PATH, because the runner's Python is too old
inputs:
  version:
    description: A version to use instead of the one in .python-version
    default: ""
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      with:
        init-shell: none
        generate-run-shell: false
    - shell: bash
      env:
        PYTHON_VERSION: ${{ inputs.version }}
      run: sudo env PATH="$PATH" PYTHON_VERSION="$PYTHON_VERSION" hack/python.sh /
