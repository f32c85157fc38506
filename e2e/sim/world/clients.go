package world

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/memnet"
	"github.com/malachilog/malachi/services/host/machine"
)

// The dial timeouts that the clients have by default.
const (
	httpDialTimeout  = 30 * time.Second
	kafkaDialTimeout = 10 * time.Second
)

// NewClient returns a Go SDK client on ClientHost. Its servers default to all brokers. The world
// closes it at the end, unless the caller does so earlier.
func (c *Cluster) NewClient(cfg client.Config) (*client.Client, error) {
	if len(cfg.Servers) == 0 {
		cfg.Servers = c.listAddresses("http://", apiPort)
	}
	if cfg.Logger == nil {
		cfg.Logger = c.world.newLogger("client", c.world.clients)
	}
	if cfg.HTTPClient == nil {
		cfg.HTTPClient = c.world.HTTPClient()
	}
	if cfg.Credential == nil && c.cfg.Key != "" {
		cfg.Credential = client.StaticCredential(c.cfg.Key)
	}
	sdk, err := client.New(cfg)
	if err != nil {
		return nil, err
	}
	c.world.closeAtEnd(func() {
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = sdk.Close(ctx) // it reports the cancellation
	})
	return sdk, nil
}

// NewKafkaClient is NewClient for franz-go.
func (c *Cluster) NewKafkaClient(options ...kgo.Opt) (*kgo.Client, error) {
	kafka, err := kgo.NewClient(append([]kgo.Opt{
		kgo.SeedBrokers(c.listAddresses("", kafkaPort)...), kgo.Dialer(newDialer(c.world.clients, kafkaDialTimeout)),
		kgo.WithDecompressor(decompressor{kgo.DefaultDecompressor()}),
	}, options...)...)
	if err != nil {
		return nil, err
	}
	c.world.closeAtEnd(func() {
		if kafka.Context().Err() == nil {
			kafka.CloseAllowingRebalance()
		}
	})
	return kafka, nil
}

// decompressor avoids franz-go's zstd decoders. Their finalizer closes a channel from outside its
// bubble, which ends the process.
type decompressor struct{ kgo.Decompressor }

func (d decompressor) Decompress(data []byte, codec kgo.CompressionCodecType) ([]byte, error) {
	if codec != kgo.CodecZstd {
		return d.Decompressor.Decompress(data, codec)
	}
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true))
	if err != nil {
		return nil, err
	}
	defer decoder.Close()
	return decoder.DecodeAll(data, nil)
}

// HTTPClient returns a new HTTP client on ClientHost.
func (w *World) HTTPClient() *http.Client { return &http.Client{Transport: newTransport(w.clients)} }

func newTransport(p *memnet.Process) *http.Transport {
	return &http.Transport{
		DialContext: newDialer(p, httpDialTimeout), MaxIdleConnsPerHost: 256, DisableCompression: true,
	}
}

func newDialer(p *memnet.Process, timeout time.Duration) machine.DialFunc {
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return p.Dial(ctx, network, addr)
	}
}

func (w *World) closeAtEnd(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.closers = append(w.closers, f)
}
