name: Bug report
description: Report something that doesn't work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report vulnerabilities privately, as described in SECURITY.md.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the steps or manifests that reproduce it.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: Output of `onenth version` and `kubectl version`.
      render: text
    validations:
      required: true
  - type: textarea
    id: state
    attributes:
      label: Node status and logs
      description: Output of `onenth status` and `onenth verify --connect`, and the agent's log. Redact confidential names and addresses.
      render: text
