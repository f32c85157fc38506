apiVersion: v2
name: malachi
description: A replicated log service with tiered storage
type: application
version: 0.0.0
appVersion: "devel"
kubeVersion: ">=1.30.0-0"
home: https://github.com/malachilog/malachi
