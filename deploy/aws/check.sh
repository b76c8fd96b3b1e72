#!/bin/sh
# Usage: check.sh TOOLS. Validates the modules against the providers' schemas and runs their tests.
# OpenTofu, Terraform and the providers are fetched from conda-forge into the directory TOOLS. They
# run in a network namespace with only a loopback interface, so they cannot reach AWS or a registry.
set -eu
tools=$(realpath -m "$1")
if [ ! -x "$tools/bin/tofu" ]; then
  if ! client=$(command -v micromamba || command -v conda); then
    echo "OpenTofu and Terraform are not in $tools: install micromamba to fetch them from conda-forge" >&2
    exit 1
  fi
  "$client" create -q -y -p "$tools" --override-channels -c conda-forge opentofu=1.11.5 \
    terraform=1.15.5 terraform-provider-aws=6.46.0 terraform-provider-local=2.9.0 >/dev/null
fi

# A copy keeps the check away from the state and the variables of a real deployment.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$(dirname "$0")"
cp -r ./*.tf modules tests "$work"
cd "$work"
mkdir .plugins
cp -rs "$tools/plugins/registry.terraform.io" .plugins/registry.opentofu.org
cp -rs "$tools/plugins/registry.terraform.io" .plugins

unshare --net --map-root-user env -i PATH="$tools/bin:/usr/bin:/bin" HOME="$work" \
  AWS_EC2_METADATA_DISABLED=true CHECKPOINT_DISABLE=1 TF_CLI_ARGS=-no-color sh -ec '
    for program in tofu terraform; do
      $program fmt -check -diff -recursive
      $program init -backend=false -plugin-dir=.plugins >/dev/null
      $program validate
      $program test
      rm -r .terraform .terraform.lock.hcl
    done'
