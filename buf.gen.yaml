# Local plugins only: nothing is sent anywhere to generate code.
# The Go path of malachi.internal.v1 is .../intra/v1: Go itself would refuse an import of a directory named internal.
version: v2
clean: true
plugins:
  - local: .tools/protoc-gen-go
    out: gen/go
    opt: module=github.com/malachilog/malachi/gen/go
  - local: .tools/protoc-gen-connect-go
    out: gen/go
    opt: module=github.com/malachilog/malachi/gen/go
  - local: tools/node_modules/.bin/protoc-gen-es
    out: gen/ts
    opt: [target=ts, import_extension=js]
    exclude_types: [malachi.internal.v1]
  - local: .tools/protoc-gen-py/bin/protoc-gen-py
    out: gen/python
    exclude_types: [malachi.internal.v1]
  - local: .tools/protoc-gen-py/bin/protoc-gen-connectrpc
    out: gen/python
    exclude_types: [malachi.internal.v1]
