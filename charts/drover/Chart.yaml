apiVersion: v2
name: drover
description: The control plane of Drover, a cluster orchestrator for virtual private servers
type: application
version: 0.6.0
appVersion: 0.6.0
# Stable StatefulSet ordinals and the pod-index label, gRPC probes.
kubeVersion: ">=1.28.0-0"
keywords: [virtualization, orchestration, raft]
