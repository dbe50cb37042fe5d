#!/usr/bin/env bash
# Writes the files that are made from the kustomizations in deploy/. Usage: make install-yaml
set -euo pipefail
cd "$(dirname "$0")/../deploy"
manifests="$(kubectl kustomize base)"
cat >install.yaml <<END
# Rendered from deploy/base by make install-yaml: do not edit.
# Before use, set ONENTH_API_SERVER in the ConfigMap and the image (docs/install.md).
$manifests
END
# A chart can only read files in its own folder.
cp components/monitoring/{dashboard.json,podmonitor.yaml,prometheusrule.yaml} chart/files/
