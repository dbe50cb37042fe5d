"""The plugin's access to the API server, with the credentials in the user's kubeconfig."""
