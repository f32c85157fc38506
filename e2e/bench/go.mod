module github.com/malachilog/malachi/e2e/bench

go 1.27.0

toolchain go1.27.5

require (
	github.com/malachilog/malachi v0.0.0
	github.com/nats-io/nats.go v1.56.0
	github.com/twmb/franz-go v1.22.6
	github.com/twmb/franz-go/pkg/kadm v1.20.2
	golang.org/x/sync v0.25.0
	golang.org/x/sys v0.51.0
)

require (
	connectrpc.com/connect/v2 v2.2.0 // indirect
	github.com/HdrHistogram/hdrhistogram-go v1.4.0 // indirect
	github.com/cespare/xxhash/v2 v2.3.0 // indirect
	github.com/coder/websocket v1.8.15 // indirect
	github.com/klauspost/compress v1.21.1 // indirect
	github.com/nats-io/nkeys v0.4.16 // indirect
	github.com/nats-io/nuid v1.0.1 // indirect
	github.com/pierrec/lz4/v4 v4.2.1 // indirect
	github.com/twmb/franz-go/pkg/kmsg v1.15.3 // indirect
	golang.org/x/crypto v0.62.0 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
)

replace github.com/malachilog/malachi => ../..
