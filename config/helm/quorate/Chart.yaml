apiVersion: v2
name: quorate
description: Nodes and workers of Quorate, a distributed job scheduler
type: application
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.25.0-0"
