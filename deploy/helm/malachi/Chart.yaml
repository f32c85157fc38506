apiVersion: v2
name: malachi
description: A replicated log service with tiered storage
type: application
# `make release` replaces both versions with those of the packages and the image that it builds.
# From the repository, the default image tag is devel.
version: 0.9.0-dev
appVersion: "devel"
kubeVersion: ">=1.30.0-0"
home: https://github.com/malachilog/malachi
