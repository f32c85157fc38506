#!/usr/bin/env bash
# Usage: sdk/package.sh VERSION DIR
# Packs the compiled TypeScript SDK and the Python SDK into DIR. Run it through `make sdk-packages`.
set -euo pipefail
version=$1
mkdir -p "$2"
rm -f "$2"/malachilog-client-*.tgz "$2"/malachi_client-*.whl
out=$(realpath "$2")
cd "$(dirname "$0")"
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
mkdir "$stage/typescript" "$stage/python"

cp -R typescript/{package.json,README.md,dist} ../LICENSE "$stage/typescript"
# -L copies the generated code, to which src/malachi/v1 links.
cp -RL python/{pyproject.toml,README.md,src} ../LICENSE "$stage/python"

cd "$stage/typescript"
npm pkg set version="$version"
npm pkg delete scripts devDependencies
npm pack --loglevel=error --pack-destination "$out"

cd "$stage/python"
sed -i.orig "s/^version = .*/version = \"$version\"/" pyproject.toml
hatchling build --target wheel --directory "$out"
