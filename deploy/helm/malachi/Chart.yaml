apiVersion: v2
name: malachi
description: A replicated log service with tiered storage
type: application
# `make release` replaces both versions with those of the packages and the image that it builds.
version: 0.4.0-dev
appVersion: "0.4.0-dev"
kubeVersion: ">=1.30.0-0"
home: https://github.com/malachilog/malachi
