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
  # The paths of unbound methods are those of the Connect protocol. OpenAPI cannot describe streams.
  - local: .tools/protoc-gen-openapiv2
    out: gen/openapi
    strategy: all
    opt:
      - generate_unbound_methods=true
      - allow_merge=true
      - merge_file_name=malachi
      - openapi_naming_strategy=package
      - disable_default_errors=true
      - openapi_configuration=proto/openapi.yaml
    exclude_types:
      - malachi.internal.v1
      - malachi.v1.FetchService.Subscribe
      - malachi.v1.BundleService
      - malachi.v1.FeedService
