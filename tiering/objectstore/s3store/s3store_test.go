package s3store_test

import (
	"errors"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/credentials"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/s3store"
)

func open(t testing.TB, g *objecttest.Gateway, cfg s3store.Config) *s3store.Store {
	t.Helper()
	return openWith(t, cfg, g, credentials.NewStaticCredentialsProvider(g.Access, g.Secret, ""))
}

func openWith(t testing.TB, cfg s3store.Config, g *objecttest.Gateway, creds aws.CredentialsProvider) *s3store.Store {
	t.Helper()
	cfg.Region, cfg.PathStyle = g.Region, true
	if cfg.Endpoint == "" {
		cfg.Endpoint = g.URL
	}
	s, err := s3store.Open(t.Context(), cfg, s3store.Deps{Credentials: creds})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestSuite(t *testing.T) {
	g := objecttest.StartGateway(t)
	for _, sums := range []cloudconfig.Checksums{cloudconfig.CRC32C, cloudconfig.MD5, cloudconfig.NoChecksums} {
		t.Run(string(sums), func(t *testing.T) {
			objecttest.Run(t, objecttest.Driver{
				Small: sums != cloudconfig.CRC32C, Open: func(t *testing.T) (there, missing objectstore.Bucket) {
					return open(t, g, s3store.Config{Bucket: g.Bucket(t), Checksums: sums}), open(t, g, s3store.Config{
						Bucket: "not-there", Checksums: sums,
					})
				},
			})
		})
	}
}

func TestMinIO(t *testing.T) {
	g := objecttest.StartMinIO(t)
	objecttest.Run(t, objecttest.Driver{
		NoUploadLists: true, Open: func(t *testing.T) (there, missing objectstore.Bucket) {
			return open(t, g, s3store.Config{Bucket: g.Bucket(t)}), open(t, g, s3store.Config{Bucket: "not-there"})
		},
	})
}

func TestWire(t *testing.T) {
	objecttest.RunWire(t, objecttest.Wire{
		Open: func(t *testing.T, g *objecttest.Gateway, url, bucket string, wrong bool) objectstore.Bucket {
			if wrong {
				g = &objecttest.Gateway{URL: g.URL, Access: g.Access, Secret: "another", Region: g.Region}
			}
			return open(t, g, s3store.Config{Bucket: bucket, Endpoint: url})
		},
	})
}

func TestRefusedPutDoesNotFailTheNextRequestToMinIO(t *testing.T) {
	g := objecttest.StartMinIO(t)
	s := open(t, g, s3store.Config{Bucket: g.Bucket(t)})
	for i := range 200 {
		_, err := s.Put(t.Context(), "k", objectstore.ContentOf([]byte("v")), objectstore.PutOptions{IfAbsent: true})
		if i > 0 && !errors.Is(err, objectstore.ErrExists) {
			t.Errorf("put %d: %v", i, err)
		}
	}
}
