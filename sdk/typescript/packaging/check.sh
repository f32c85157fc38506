#!/usr/bin/env bash
# Usage: check.sh PACKAGE.tgz
# Checks that the packed package loads and type-checks in CommonJS projects. Run it through
# `make sdk-package-check`.
set -euo pipefail
package=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
cp "$(dirname "$0")"/{package.json,package-lock.json,*.cjs,*.ts} "$project"
cd "$project"
npm install --no-save --ignore-scripts --no-audit --no-fund --loglevel=error "$package"
PATH=$project/node_modules/.bin:$PATH

attw "$package" --entrypoints . otel react v1/admin_pb
# TypeScript stays at 5, whose CommonJS projects resolve modules without the field "exports".
for module in commonjs node16; do
  tsc --noEmit --strict --target es2022 --typeRoots no-types --module $module usage.ts
done
jest --no-cache --testRegex 'test\.cjs$'

# The peer dependency is optional.
rm -r node_modules/@opentelemetry
node -e 'require("@malachilog/client"); import("@malachilog/client")'
