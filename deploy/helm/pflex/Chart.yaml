apiVersion: v2
name: pflex
description: Software-defined block storage, served over NBD
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.27.0-0"
