apiVersion: v2
name: heddle
description: Records whole guests into a replicated store, and replays them in parallel, bit for bit
type: application
version: 0.6.0
appVersion: "0.6.0"
kubeVersion: ">=1.25.0-0"
keywords: [record-replay, emulation, qemu, debugging, regression]
