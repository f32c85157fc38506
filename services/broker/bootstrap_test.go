package broker_test

import (
	"context"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// bootstrapWithBucket bootstraps a cluster with a bucket, and returns its status and log.
func bootstrapWithBucket(t *testing.T, url string) (cluster, said string) {
	t.Helper()
	cfg, log := config(t.TempDir()), &process.Log{}
	cfg.Bucket = url
	b, err := broker.Open(t.Context(), cfg, broker.Deps{Logger: slog.New(slog.NewTextHandler(log, nil))})
	if err != nil {
		t.Fatal(err)
	}
	over, cancel := context.WithCancel(t.Context())
	cancel()
	if err := b.Run(over); err != nil {
		t.Error(err)
	}
	return b.Cluster(), log.String()
}

func TestBootstrapWithMissingOrEmptyBucket(t *testing.T) {
	t.Parallel()
	for _, dir := range []string{t.TempDir(), filepath.Join(t.TempDir(), "not", "there")} {
		if _, said := bootstrapWithBucket(t, "dir:"+dir); !strings.Contains(said, "bootstrapping a cluster") ||
			strings.Contains(said, "level=WARN msg=\"the bucket") {
			t.Errorf("got %s, want a bootstrap without a warning about the bucket", said)
		}
	}
}

// takenPort refuses the first listener on a port that was chosen earlier.
type takenPort struct {
	machine.OSNetwork
	refused atomic.Bool
}

func (n *takenPort) Listen(ctx context.Context, addr string) (net.Listener, error) {
	if !strings.HasSuffix(addr, ":0") && !n.refused.Swap(true) {
		return nil, syscall.EADDRINUSE
	}
	return n.OSNetwork.Listen(ctx, addr)
}

func TestBootstrapIsReportedAfterAPortConflict(t *testing.T) {
	t.Parallel()
	network := &takenPort{}
	b, err := broker.Open(t.Context(), config(t.TempDir()),
		broker.Deps{Logger: slog.New(slog.DiscardHandler), Network: network})
	if err != nil {
		t.Fatal(err)
	}
	over, cancel := context.WithCancel(t.Context())
	cancel()
	if err := b.Run(over); err != nil || !network.refused.Load() || !strings.HasSuffix(b.Cluster(), "bootstrapped") {
		t.Errorf("its cluster is %s; a port was refused: %v; error: %v", b.Cluster(), network.refused.Load(), err)
	}
}

// The bucket names no broker to contact, so bootstrap proceeds and logs how to restore.
func TestBootstrapWithBucketOfLostCluster(t *testing.T) {
	t.Parallel()
	lost := storage.ClusterID{7}
	for name, record := range map[string]func(context.Context, objectstore.Bucket) error{
		"brokers that nobody on loopback alone can be of": func(ctx context.Context, b objectstore.Bucket) error {
			return manifest.WriteBrokers(ctx, b, lost, []string{"broker1.invalid:4042"})
		},
		"a damaged record": func(ctx context.Context, b objectstore.Bucket) error {
			_, err := b.Put(ctx, manifest.BrokersKey(lost), objectstore.ContentOf([]byte("malachi-brokers 1")),
				objectstore.PutOptions{})
			return err
		},
		"an older build's": func(ctx context.Context, b objectstore.Bucket) error {
			_, err := b.Put(ctx, lost.String()+"/OWNER", objectstore.ContentOf([]byte("x")), objectstore.PutOptions{})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			url := "dir:" + t.TempDir()
			bucket, err := bucketurl.Open(t.Context(), url)
			if err != nil {
				t.Fatal(err)
			}
			if err := record(t.Context(), bucket); err != nil {
				t.Fatal(err)
			}
			if err := bucket.Close(); err != nil {
				t.Fatal(err)
			}
			cluster, said := bootstrapWithBucket(t, url)
			if want := "malachi restore --from '" + url + "' --cluster " + lost.String(); !strings.Contains(said,
				want) {
				t.Errorf("the log lacks %q:\n%s", want, said)
			}
			if !strings.HasSuffix(cluster, ", which it bootstrapped") {
				t.Errorf("its cluster is %s", cluster)
			}
		})
	}
}
