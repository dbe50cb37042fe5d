#!/usr/bin/env bash
# Regenerates deploy/install.yaml and deploy/chart/files from the kustomizations in deploy/. Also
# propagates the version in agent/__init__.py to the manifests, the Helm chart and the docs.
#
# Usage: make install-yaml
set -euo pipefail
cd "$(dirname "$0")/.."
version="$(sed -n 's/^__version__ = "\(.*\)"/\1/p' agent/__init__.py)"
old="$(sed -n 's/^version: //p' deploy/chart/Chart.yaml)"
if [ "$old" != "$version" ]; then
  git grep -lF "$old" -- deploy docs README.md \
    | xargs sed -i -E "s/(onenth[:-]|[vV]ersion:? |[tT]ag: |Revision: )${old//./\\.}\b/\1$version/g"
fi
cd deploy
manifests="$(kubectl kustomize base)"
cat >install.yaml <<END
# Rendered from deploy/base by make install-yaml: do not edit.
# Before use, set ONENTH_API_SERVER in the ConfigMap and the image (docs/install/new-cluster.md).
$manifests
END
# A Helm chart can only read files in its own directory, so it needs copies.
cp components/monitoring/{dashboard.json,podmonitor.yaml,prometheusrule.yaml} chart/files/
