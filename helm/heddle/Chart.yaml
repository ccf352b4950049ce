apiVersion: v2
name: heddle
description: Records virtual machines into a replicated store and replays them deterministically, in parallel
type: application
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.25.0-0"
keywords: [record-replay, emulation, qemu, debugging, regression]
