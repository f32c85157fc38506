package target

import (
	"context"
	"os"
	"path/filepath"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	bucketPort   = 15400
	bucketName   = "bench"
	bucketSecret = "benchpeers" // the access key and the secret key

	segmentBytes        = 64 << 20
	localRetentionBytes = 256 << 20
)

// Bucket is an S3 server. A directory bucket would not do: its objects are verified before
// eviction, more slowly than the benchmark writes.
type Bucket struct {
	// Binary is the path of versitygw.
	Binary string
	// Dir holds the objects, and is removed when the server stops. It should not be on the brokers'
	// disk, where its writes would count as theirs.
	Dir string

	server Process
}

func bucketURL() string {
	return "s3://" + bucketName + "/malachi?region=us-east-1&path_style=true&endpoint=http://" + loopback(bucketPort)
}

func bucketEnv() []string {
	return []string{
		"AWS_ACCESS_KEY_ID=" + bucketSecret, "AWS_SECRET_ACCESS_KEY=" + bucketSecret, "AWS_EC2_METADATA_DISABLED=true",
	}
}

func (b *Bucket) start(ctx context.Context) error {
	data, address := filepath.Join(b.Dir, "s3"), loopback(bucketPort)
	if err := os.MkdirAll(filepath.Join(data, bucketName), 0o700); err != nil {
		return err
	}
	b.server = Process{
		Dir:   data,
		args:  []string{b.Binary, "--port", address, "--quiet", "--keep-alive", "--region", "us-east-1", "posix", data},
		env:   []string{"ROOT_ACCESS_KEY=" + bucketSecret, "ROOT_SECRET_KEY=" + bucketSecret},
		ready: acceptsConnections(address),
	}
	return StartAll(ctx, &b.server)
}

func (b *Bucket) stop() {
	b.server.Kill()
	_ = os.RemoveAll(b.Dir) // the caller removes the parent, and reports errors
}

func (m *Malachi) createEvictingPolicy(ctx context.Context) error {
	m.policy = "evicting"
	_, err := m.admin.Admin().CreatePolicy(ctx, &v1.CreatePolicyRequest{Name: m.policy, Settings: &v1.PolicySettings{
		SegmentMaxBytes:        new(uint64(segmentBytes)),
		LocalRetentionMaxBytes: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: localRetentionBytes}},
	}})
	return err
}
