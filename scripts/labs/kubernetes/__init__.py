"""Without this file, an installed Kubernetes client of the same name would be imported instead."""
