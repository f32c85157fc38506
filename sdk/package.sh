#!/usr/bin/env bash
# Usage: sdk/package.sh VERSION DIR
# Packs the compiled TypeScript SDK and the Python SDK into DIR. Run it through `make sdk-packages`.
set -euo pipefail
version=$1
mkdir -p "$2"
rm -f "$2"/malachilog-client-*.tgz "$2"/malachi_client-*.whl
out=$(cd "$2" && pwd)
cd "$(dirname "$0")"
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
mkdir -p "$stage/typescript" "$stage/sdk/python" "$stage/gen"

cp -R typescript/{package.json,README.md,dist} ../LICENSE "$stage/typescript"
cp -R python/{pyproject.toml,README.md,src} ../LICENSE "$stage/sdk/python"
cp -R ../gen/python "$stage/gen"

cd "$stage/typescript"
npm pkg set version="$version"
npm pkg delete scripts devDependencies
npm pack --loglevel=error --pack-destination "$out"

cd "$stage/sdk/python"
sed -i.orig "s/^version = .*/version = \"$version\"/" pyproject.toml
hatchling build --target wheel --directory "$out"
