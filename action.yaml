name: Skiff cluster
description: Creates a local Kubernetes cluster with Skiff, and makes it kubectl's current context.

inputs:
  name:
    description: The name of the cluster and its context.
    default: ci
  config:
    description: A file that describes the cluster, also one of kind or k3d.
  args:
    description: Further flags of `skiff cluster create`, separated by spaces or lines. Without a config, the default is one node.
  binary:
    description: The path of a skiff binary, which is then not downloaded.
  url:
    description: The address of a release's files. The default is the release that this action belongs to.

outputs:
  kubeconfig:
    description: The path of a kubeconfig for this cluster alone.
    value: ${{ steps.create.outputs.kubeconfig }}

runs:
  using: composite
  steps:
    - id: create
      shell: bash
      run: '"$GITHUB_ACTION_PATH/.ci/action"'
      # As variables, inputs cannot become a part of the command.
      env:
        ACTION_REPOSITORY: ${{ github.action_repository || github.repository }}
        INPUT_NAME: ${{ inputs.name }}
        INPUT_CONFIG: ${{ inputs.config }}
        INPUT_ARGS: ${{ inputs.args }}
        INPUT_BINARY: ${{ inputs.binary }}
        INPUT_URL: ${{ inputs.url }}
