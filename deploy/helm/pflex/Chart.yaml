apiVersion: v2
name: pflex
description: Software-defined block storage, with a CSI driver
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
